//! The files that record an archive's ID.

use anyhow::Result;

use crate::Archive;
use crate::names::ClusterId;

pub fn id_path(cluster: ClusterId, id: i64) -> String {
    format!("{}/{id:016x}", cluster.ids())
}

pub async fn list_ids(archive: &Archive, cluster: ClusterId) -> Result<Vec<i64>> {
    let parse = |name: &str, _| i64::from_str_radix(name, 16).ok().filter(|id| *id > 0);
    archive.list(&cluster.ids(), "", parse).await
}
