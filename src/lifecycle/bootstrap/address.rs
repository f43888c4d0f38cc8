//! The address of a member that may hold the cluster's data.

/// A [`Place`](crate::lifecycle::decision::Place) that has not been queried yet.
#[derive(Debug, Clone)]
pub struct Address {
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_voter: bool,
    pub may_have_data: bool,
    pub recorded_cluster: u64,
}

impl Address {
    /// A member about whose volume nothing is known.
    pub fn new(name: String, peer_urls: Vec<String>, is_voter: bool) -> Address {
        Address {
            name,
            peer_urls,
            is_voter,
            may_have_data: true,
            recorded_cluster: 0,
        }
    }
}
