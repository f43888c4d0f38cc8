//! Background maintenance: [`backup`]s for clients, automatic compaction ([`compactor`]), and corruption
//! checks ([`corruption`]).

pub mod backup;
pub mod compactor;
pub mod corruption;
pub mod damaged_versions;
pub mod feature_level;
pub mod orphaned_alarms;
