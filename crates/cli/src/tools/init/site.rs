//! The directory that `pontoon init` writes, and `pontoon cert` extends.

use std::path::{Path, PathBuf};

use pontoon_proto::input::decode_text;
use serde::{Deserialize, Serialize};

use super::authority::{Authority, Issued, Subject};
use super::member::{METRICS, Member, PEERS};
use crate::terminal::error::CommandError;
use crate::terminal::private_file;
use crate::terminal::profile::Profile;

pub const CA_DIR: &str = "ca";
pub const SETTINGS: &str = "pontoon.toml";
pub const SCRIPT: &str = "install-service";
const CLUSTER_FILE: &str = "cluster.toml";
/// X.509's limit for a common name.
const MAX_USER_CHARS: usize = 64;

pub struct Site {
    dir: PathBuf,
    cluster: Cluster,
    client_ca: Authority,
    peer_ca: Authority,
}

/// The contents of [`CLUSTER_FILE`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Cluster {
    token: String,
    /// The members that bootstrap the cluster, each as `NAME=PEER-URL`.
    initial_cluster: Vec<String>,
    extra_hosts: Vec<String>,
    members: Vec<Member>,
}

impl Site {
    /// Writes all files of a new cluster. Writes nothing if one of them exists.
    pub fn create(
        dir: &Path,
        members: Vec<Member>,
        extra_hosts: Vec<String>,
        days: u32,
    ) -> Result<Site, CommandError> {
        for (count, member) in members.iter().enumerate() {
            members[..count]
                .iter()
                .try_for_each(|other| member.check_against(other))?;
        }
        let names = members.iter().map(|member| member.name.as_str());
        for path in names.chain([CA_DIR, "root.profile"]).map(|name| dir.join(name)) {
            if path.symlink_metadata().is_ok() {
                return Err(exists(&path));
            }
        }
        let cluster = Cluster {
            token: format!("pontoon-{:016x}", rand::random::<u64>()),
            initial_cluster: members.iter().map(initial_entry).collect(),
            extra_hosts,
            members,
        };
        std::fs::create_dir_all(dir)
            .map_err(|error| CommandError::other(format!("cannot create {}: {error}", dir.display())))?;
        let ca_dir = dir.join(CA_DIR);
        private_file::create_dir(&ca_dir)?;
        let site = Site {
            dir: dir.to_path_buf(),
            client_ca: Authority::create(&ca_dir, "client", &cluster.token)?,
            peer_ca: Authority::create(&ca_dir, "peer", &cluster.token)?,
            cluster,
        };
        site.save_cluster()?;
        for member in &site.cluster.members {
            site.write_member(member, days)?;
        }
        site.write_profile("root", days)?;
        Ok(site)
    }

    pub fn open(dir: &Path) -> Result<Site, CommandError> {
        let ca_dir = dir.join(CA_DIR);
        let file = ca_dir.join(CLUSTER_FILE);
        let text = std::fs::read(&file).and_then(|bytes| decode_text(&bytes));
        let text = text.map_err(|error| {
            CommandError::other(format!(
                "cannot read {}: {error}; run this command where pontoon init has run, or set --dir",
                file.display()
            ))
        })?;
        let cluster: Cluster = toml::from_str(&text)
            .map_err(|error| CommandError::other(format!("{}: {error}", file.display())))?;
        Ok(Site {
            dir: dir.to_path_buf(),
            client_ca: Authority::open(&ca_dir, "client", &cluster.token)?,
            peer_ca: Authority::open(&ca_dir, "peer", &cluster.token)?,
            cluster,
        })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn profile_path(&self, user: &str) -> PathBuf {
        self.path(&format!("{user}.profile"))
    }

    pub fn member(&self, name: &str) -> Option<&Member> {
        self.cluster.members.iter().find(|member| member.name == name)
    }

    /// Records a member in place of any other of that name, and writes its directory.
    pub fn add_member(&mut self, member: &Member, days: u32) -> Result<(), CommandError> {
        let members = &mut self.cluster.members;
        members.retain(|other| other.name != member.name);
        members.iter().try_for_each(|other| member.check_against(other))?;
        members.push(member.clone());
        self.write_member(member, days)?;
        self.save_cluster()
    }

    fn save_cluster(&self) -> Result<(), CommandError> {
        private_file::replace(&self.path(CA_DIR).join(CLUSTER_FILE), &to_toml(&self.cluster))
    }

    fn write_member(&self, member: &Member, days: u32) -> Result<(), CommandError> {
        let dir = self.path(&member.name);
        let settings = self.settings(member)?;
        let certificates = self.issue_for(member, days)?;
        private_file::create_dir(&dir)?;
        private_file::create(&dir.join(SETTINGS), &settings)?;
        let script = include_str!("install-service.sh").replace("@UNIT@\n", include_str!("pontoon.service"));
        private_file::create_executable(&dir.join(SCRIPT), &script)?;
        certificates
            .iter()
            .try_for_each(|(name, pem)| private_file::create(&dir.join(name), pem))
    }

    /// Replaces a member's certificates and its copies of the CAs.
    pub fn write_certificates(&self, member: &Member, days: u32) -> Result<(), CommandError> {
        let dir = self.path(&member.name);
        self.issue_for(member, days)?
            .iter()
            .try_for_each(|(name, pem)| private_file::replace(&dir.join(name), pem))
    }

    /// A certificate and its key share a file, so that a member never reads one without the other.
    fn issue_for(&self, member: &Member, days: u32) -> Result<[(&'static str, String); 4], CommandError> {
        let host = vec![member.host.clone()];
        // The local names are for commands on the member's own machine, and for tunnels.
        let mut hosts = [
            &host[..],
            &self.cluster.extra_hosts,
            &["localhost".into(), "127.0.0.1".into()],
        ]
        .concat();
        hosts.sort();
        hosts.dedup();
        let server = self.client_ca.issue(Subject::Server(&member.name, hosts), days)?;
        let peer = self.peer_ca.issue(Subject::Peer(&member.name, host), days)?;
        Ok([
            ("client-ca.crt", self.client_ca.cert()?),
            ("peer-ca.crt", self.peer_ca.cert()?),
            ("server.pem", server.cert + &server.key),
            ("peer.pem", peer.cert + &peer.key),
        ])
    }

    fn settings(&self, member: &Member) -> Result<String, CommandError> {
        let cluster = &self.cluster;
        let others = cluster.members.iter().filter(|other| *other != member);
        let others = Vec::from_iter(others.map(|other| other.url(PEERS)));
        let membership = if cluster.initial_cluster.contains(&initial_entry(member)) {
            format!("initial-cluster = {:?}", cluster.initial_cluster.join(","))
        } else if others.is_empty() {
            return Err(CommandError::other(format!(
                "{} has no other member to join: keep its address, or add a member with another name",
                member.name
            )));
        } else {
            format!("join = {:?}", others.join(","))
        };
        Ok(format!(
            include_str!("settings.toml"),
            name = member.name,
            token = cluster.token,
            membership = membership,
            client_url = member.url(0),
            peer_url = member.url(PEERS),
            client_address = member.listen_address(0, "0.0.0.0"),
            peer_address = member.listen_address(PEERS, "0.0.0.0"),
            metrics_address = member.listen_address(METRICS, "127.0.0.1"),
        ))
    }

    pub fn write_profile(&self, user: &str, days: u32) -> Result<(), CommandError> {
        let is_file_name = !user.contains('/') && !user.starts_with(['.', '-']);
        let is_visible = user.trim() == user && !user.contains(char::is_control);
        if !is_file_name || !is_visible || !(1..=MAX_USER_CHARS).contains(&user.chars().count()) {
            return Err(CommandError::bad_arguments(format!(
                "{user:?} is not a valid name for a profile: use up to {MAX_USER_CHARS} characters, without a slash, \
                 and begin with a letter or a digit"
            )));
        }
        let Issued { cert, key } = self.client_ca.issue(Subject::User(user), days)?;
        let profile = Profile {
            endpoints: self.cluster.members.iter().map(|member| member.url(0)).collect(),
            cert: Some(cert),
            key: Some(key),
            cacert: Some(self.client_ca.cert()?),
            ..Profile::default()
        };
        let text = format!("# The credentials of the Pontoon user {user}. Keep this file private.\n");
        private_file::replace(&self.profile_path(user), &(text + &to_toml(&profile)))
    }

    pub fn renew_authorities(&mut self, with_new_keys: bool) -> Result<(), CommandError> {
        for authority in [&mut self.client_ca, &mut self.peer_ca] {
            if with_new_keys {
                authority.replace_key()?;
            }
            authority.renew()?;
        }
        Ok(())
    }
}

pub fn exists(path: &Path) -> CommandError {
    CommandError::other(format!(
        "{} exists already, and nothing was written: use another name, or another directory with --dir",
        path.display()
    ))
}

fn initial_entry(member: &Member) -> String {
    format!("{}={}", member.name, member.url(PEERS))
}

fn to_toml(value: &impl Serialize) -> String {
    toml::to_string(value).expect("TOML can represent strings, numbers and lists")
}
