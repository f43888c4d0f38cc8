//! Responses that are collected from several endpoints: status, health, hash.

use pontoon_proto::pb::etcdserverpb::{HashKvResponse, StatusResponse};
use serde_json::{Value, json};

use super::{Fields, Printable, comma_lines, json_object, json_response, quote_all, table};

/// One response from each endpoint that responded.
pub struct PerEndpoint<T>(pub Vec<T>);

pub struct EndpointResponse<T> {
    pub endpoint: String,
    pub response: T,
}

type EndpointStatus = EndpointResponse<StatusResponse>;
type EndpointHash = EndpointResponse<HashKvResponse>;

pub struct EndpointHealth {
    pub endpoint: String,
    /// Empty if the endpoint is healthy.
    pub error: String,
    pub took: String,
}

impl PerEndpoint<EndpointStatus> {
    pub fn lines(&self) -> Vec<u8> {
        comma_lines(self.rows())
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |EndpointStatus { endpoint, response }: &EndpointStatus| {
            let member_id = response.header.as_ref().map_or(0, |header| header.member_id);
            vec![
                endpoint.clone(),
                format!("{member_id:x}"),
                response.version.clone(),
                size(response.db_size),
                (response.leader == member_id).to_string(),
                response.is_learner.to_string(),
                response.raft_term.to_string(),
                response.raft_index.to_string(),
                response.raft_applied_index.to_string(),
                response.errors.join(", "),
            ]
        };
        self.0.iter().map(row).collect()
    }
}

impl Printable for PerEndpoint<EndpointStatus> {
    fn json(&self) -> Value {
        let one = |EndpointStatus { endpoint, response }: &EndpointStatus| {
            let fields = vec![
                ("version", json!(response.version)),
                ("dbSize", json!(response.db_size)),
                ("leader", json!(response.leader)),
                ("raftIndex", json!(response.raft_index)),
                ("raftTerm", json!(response.raft_term)),
                ("raftAppliedIndex", json!(response.raft_applied_index)),
                ("errors", json!(response.errors)),
                ("dbSizeInUse", json!(response.db_size_in_use)),
                ("isLearner", json!(response.is_learner)),
            ];
            json!({"Endpoint": endpoint, "Status": json_response(response.header, fields)})
        };
        self.0.iter().map(one).collect()
    }

    fn fields(&self) -> Option<Fields> {
        let one = |fields: Fields, EndpointStatus { endpoint, response }: &EndpointStatus| {
            fields
                .header(response.header.as_ref())
                .text("Version", &response.version)
                .value("DBSize", response.db_size)
                .value("Leader", response.leader)
                .value("IsLearner", response.is_learner)
                .value("RaftIndex", response.raft_index)
                .value("RaftAppliedIndex", response.raft_applied_index)
                .value("Errors", format!("[{}]", quote_all(&response.errors)))
                .text("Endpoint", endpoint)
                .blank()
        };
        Some(Fields::default().each(&self.0, one))
    }

    fn table(&self) -> Option<String> {
        let head = [
            "Endpoint",
            "ID",
            "Version",
            "DB Size",
            "Is Leader",
            "Is Learner",
            "Raft Term",
            "Raft Index",
            "Raft Applied Index",
            "Errors",
        ];
        Some(table(&head, self.rows()))
    }
}

impl PerEndpoint<EndpointHash> {
    pub fn lines(&self) -> Vec<u8> {
        comma_lines(self.rows())
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |hash: &EndpointHash| vec![hash.endpoint.clone(), hash.response.hash.to_string()];
        self.0.iter().map(row).collect()
    }
}

impl Printable for PerEndpoint<EndpointHash> {
    fn json(&self) -> Value {
        let one = |EndpointHash { endpoint, response }: &EndpointHash| {
            let fields = vec![
                ("hash", json!(response.hash)),
                ("compact_revision", json!(response.compact_revision)),
            ];
            json!({"Endpoint": endpoint, "HashKV": json_response(response.header, fields)})
        };
        self.0.iter().map(one).collect()
    }

    fn fields(&self) -> Option<Fields> {
        let one = |fields: Fields, EndpointHash { endpoint, response }: &EndpointHash| {
            fields
                .header(response.header.as_ref())
                .text("Endpoint", endpoint)
                .value("Hash", response.hash)
                .blank()
        };
        Some(Fields::default().each(&self.0, one))
    }

    fn table(&self) -> Option<String> {
        Some(table(&["Endpoint", "Hash"], self.rows()))
    }
}

impl Printable for PerEndpoint<EndpointHealth> {
    fn json(&self) -> Value {
        let one = |health: &EndpointHealth| {
            let fields = vec![
                ("endpoint", json!(health.endpoint)),
                ("health", json!(health.error.is_empty())),
                ("took", json!(health.took)),
            ];
            let error = (!health.error.is_empty()).then(|| ("error", json!(health.error)));
            json_object(fields.into_iter().chain(error))
        };
        self.0.iter().map(one).collect()
    }

    fn fields(&self) -> Option<Fields> {
        let one = |fields: Fields, health: &EndpointHealth| {
            fields
                .text("Endpoint", &health.endpoint)
                .value("Health", health.error.is_empty())
                .value("Took", &health.took)
                .value("Error", &health.error)
                .blank()
        };
        Some(Fields::default().each(&self.0, one))
    }

    fn table(&self) -> Option<String> {
        let row = |health: &EndpointHealth| {
            let healthy = health.error.is_empty().to_string();
            vec![
                health.endpoint.clone(),
                healthy,
                health.took.clone(),
                health.error.clone(),
            ]
        };
        let rows = self.0.iter().map(row).collect();
        Some(table(&["Endpoint", "Health", "Took", "Error"], rows))
    }
}

/// A size as etcdctl prints it: decimal units, two digits.
pub fn size(bytes: i64) -> String {
    let units = ["B", "kB", "MB", "GB", "TB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1000.0 && unit + 1 < units.len() {
        value /= 1000.0;
        unit += 1;
    }
    if unit == 0 || value >= 10.0 {
        format!("{value:.0} {}", units[unit])
    } else {
        format!("{value:.1} {}", units[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_units() {
        assert_eq!(
            [size(20480), size(999), size(1_500_000)],
            ["20 kB", "999 B", "1.5 MB"]
        );
    }
}
