//! The kinds of pools.

/// Something that clients compete for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Bytes of connections, requests, responses and watches.
    Memory,
    /// Slots on the threads for long reads.
    Reads,
    /// Slots on the threads for bulk reads.
    BulkReads,
    /// Turns of the connections that keep a thread busy.
    BusyConnections,
    /// Threads for checksums of the whole store.
    Hashes,
    /// Slots for hashing passwords.
    Passwords,
    /// The write window: the work of the writes that are proposed and not applied yet.
    Writes,
}

impl Resource {
    pub const ALL: [Resource; 7] = [
        Self::Memory,
        Self::Reads,
        Self::BulkReads,
        Self::BusyConnections,
        Self::Hashes,
        Self::Passwords,
        Self::Writes,
    ];

    /// The name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Reads => "reads",
            Self::BulkReads => "bulk_reads",
            Self::BusyConnections => "busy_connections",
            Self::Hashes => "hashes",
            Self::Passwords => "passwords",
            Self::Writes => "writes",
        }
    }

    /// What to do if requests are refused for lack of this resource.
    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::Memory => {
                "reduce the client's concurrency, or give this member more memory (--memory-limit)"
            }
            Self::Reads | Self::BulkReads | Self::BusyConnections | Self::Hashes | Self::Passwords => {
                "reduce the client's concurrency, or give this member more cores"
            }
            Self::Writes => "reduce the client's concurrency, and check for slow disks with pontoon doctor",
        }
    }
}
