//! Chooses the data directory, and refuses a choice that would hide a member's data.
//!
//! The same settings can mean several directories. etcd ignores flags and variables if it has a configuration file,
//! and Pontoon does not. The two have different defaults, and so had earlier container images. A member that
//! bootstrapped a cluster in the wrong one would look healthy, and be empty.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use super::origin::{Dialect, Environment, Origin};

/// The data directory of a container image, which every other source overrides.
pub const DEFAULT_VARIABLE: &str = "PONTOON_DEFAULT_DATA_DIR";
/// The default data directory and the working directory that a container image had up to 0.4.0.
pub const FORMER_VARIABLE: &str = "PONTOON_FORMER_DATA_DIR";
/// This variable is never ignored, so it settles any conflict.
const OWN_VARIABLE: &str = "PONTOON_DATA_DIR";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    Nothing,
    Etcd,
    Pontoon,
}

impl Contents {
    pub fn of(dir: &Path) -> Contents {
        // Pontoon replaces this directory with a file once etcd can no longer run there.
        if dir.join("member.toml").exists() || dir.join("member/snap").is_file() {
            Contents::Pontoon
        } else if dir.join("member").exists() {
            Contents::Etcd
        } else {
            Contents::Nothing
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub path: PathBuf,
    pub origin: Origin,
    contents: Contents,
    /// Whether release 0.5.0 or a later one created the member.
    is_recent: bool,
}

impl Candidate {
    fn at(path: impl Into<PathBuf>, origin: Origin) -> Candidate {
        let path = path.into();
        let contents = Contents::of(&path);
        let member = std::fs::read_to_string(path.join("member/pontoon/member.toml"));
        Candidate {
            path,
            origin,
            contents,
            is_recent: member.is_ok_and(|text| text.contains("\ncreated_by = ")),
        }
    }

    fn has_data(&self) -> bool {
        self.contents != Contents::Nothing
    }

    fn is_own_variable(&self) -> bool {
        self.origin == Origin::Env(OWN_VARIABLE.to_string())
    }

    fn is_same(&self, other: &Candidate) -> bool {
        let resolve = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        resolve(&self.path) == resolve(&other.path)
    }
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path.display(), self.origin)
    }
}

/// The member's name and its directory, by one set of precedence rules.
pub(super) struct Reading<'a> {
    pub name: &'a str,
    pub dir: Option<&'a (String, Origin)>,
}

/// The settings that concern the directory.
pub(super) struct Settings<'a> {
    pub dialect: Dialect,
    pub effective: Reading<'a>,
    /// With Pontoon's precedence, which releases up to 0.4.0 used under every name.
    pub released: Reading<'a>,
    /// Only the configuration file, if that is in etcd's format.
    pub etcds: Option<Reading<'a>>,
    /// The directory of every source.
    pub all: &'a [(String, Origin)],
    pub wal_dir: &'a str,
    pub may_bootstrap: bool,
}

/// Returns the directory, and a warning if it is not the one that the settings name.
pub(super) fn choose(
    settings: &Settings<'_>,
    environment: Environment<'_>,
) -> anyhow::Result<(Candidate, Option<String>)> {
    let image = |variable: &str| {
        let dir = environment(variable).filter(|dir| !dir.is_empty())?;
        Some(Candidate::at(dir, Origin::Env(variable.to_string())))
    };
    let (default, former) = (image(DEFAULT_VARIABLE), image(FORMER_VARIABLE));
    let here = Path::new("");
    let named = locate(&settings.effective, settings.dialect, here);
    let mut wanted = in_image(named.clone(), default.as_ref());
    let released = locate(
        &settings.released,
        Dialect::Pontoon,
        former.as_ref().map_or(here, |it| &it.path),
    );
    let released = in_image(released, former.as_ref().or(default.as_ref()));
    if let Some(former) = former.filter(|it| is_volume(&it.path) && !is_volume(Path::new(".")))
        && wanted.origin == Origin::Default
        && !wanted.has_data()
    {
        // The working directory would vanish with the container.
        wanted = former;
    }
    let etcds = settings
        .etcds
        .as_ref()
        .map(|reading| locate(reading, Dialect::Etcd, here));
    let mut others = Vec::from_iter(
        settings
            .all
            .iter()
            .map(|(dir, origin)| Candidate::at(dir, origin.clone())),
    );
    others.push(released.clone());
    others.retain(|other| settings.may_bootstrap && other.has_data());
    let chosen = decide(wanted, released, etcds, others)?;
    ensure!(
        chosen.has_data() || !settings.may_bootstrap || !has_etcds_log(settings.wal_dir),
        "the data directory {chosen} is empty, but --wal-dir {} holds etcd's log: is the data directory's disk \
         mounted? To start without that data, move the log away",
        settings.wal_dir
    );
    let is_unexpected =
        !chosen.is_same(&named) && (named.origin != Origin::Default || chosen.origin != default_origin());
    let warning = is_unexpected.then(|| {
        format!(
            "{named} is ignored, because this member's data is in {}: check which directory is the right one, and \
             select it with {OWN_VARIABLE}",
            chosen.path.display()
        )
    });
    Ok((chosen, warning))
}

fn is_etcds_setting(origin: &Origin) -> bool {
    matches!(origin, Origin::Env(name) if name.starts_with("ETCD_")) || *origin == Origin::Flag
}

fn default_origin() -> Origin {
    Origin::Env(DEFAULT_VARIABLE.to_string())
}

/// `others` are the directories with data that a new cluster must not pass over.
fn decide(
    wanted: Candidate,
    released: Candidate,
    etcds: Option<Candidate>,
    others: Vec<Candidate>,
) -> anyhow::Result<Candidate> {
    let etcds = etcds.filter(|etcds| etcds.has_data() && !etcds.is_same(&wanted));
    // Only earlier releases let a variable override the file. Otherwise, the member ran before it had the file.
    let is_stray =
        released.is_recent && released.origin != wanted.origin && is_etcds_setting(&released.origin);
    let is_moved = released.contents == Contents::Pontoon && !released.is_same(&wanted) && !is_stray;
    let rival = match wanted.contents {
        Contents::Nothing if is_moved => return Ok(released),
        Contents::Nothing => match etcds.iter().chain(&others).next() {
            Some(other) => bail!(
                "the data directory {wanted} is empty, but {other} holds a member: to use that data, make it the \
                 data directory; to start without it, remove the setting that names it, or move it away"
            ),
            None => None,
        },
        _ if is_moved => Some(released),
        // Debian's package starts etcd once before it is configured, which leaves data in the unit's directory.
        Contents::Etcd => etcds,
        Contents::Pontoon => None,
    };
    match rival.filter(|_| !wanted.is_own_variable()) {
        Some(rival) => bail!(
            "both {wanted} and {rival} hold a member: check which directory has the right data, and select it with \
             {OWN_VARIABLE}, or move the other one away"
        ),
        None => Ok(wanted),
    }
}

/// The directory that a reading names, relative to `base`.
fn locate(reading: &Reading<'_>, dialect: Dialect, base: &Path) -> Candidate {
    if let Some((dir, origin)) = reading.dir {
        return Candidate::at(base.join(dir), origin.clone());
    }
    let default = |ending| Candidate::at(base.join(format!("{}.{ending}", reading.name)), Origin::Default);
    let (ours, etcds) = (default("pontoon"), default("etcd"));
    let is_etcds_in_use =
        (etcds.has_data() && !ours.has_data()) || (etcds.path.exists() && !ours.path.exists());
    if dialect == Dialect::Etcd || is_etcds_in_use {
        etcds
    } else {
        ours
    }
}

/// Applies the default directory of a container image.
fn in_image(named: Candidate, image: Option<&Candidate>) -> Candidate {
    let Some(image) = image.filter(|image| !image.is_same(&named)) else {
        return named;
    };
    let prefers_image = match named.origin {
        // The Dockerfile of 0.3.0 had no default, so the data may be in the working directory.
        Origin::Default => image.has_data() || !named.has_data(),
        Origin::Flag => false,
        // Images up to 0.3.0 ignored `ETCD_DATA_DIR` and the file.
        _ => image.has_data() && !named.is_own_variable(),
    };
    if prefers_image { image.clone() } else { named }
}

/// Only etcd has a hyphen in the names of its segments.
fn has_etcds_log(dir: &str) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        name.ends_with(".wal") && name.contains('-')
    })
}

fn is_volume(dir: &Path) -> bool {
    let device = |dir: &Path| dir.metadata().ok().map(|found| found.dev());
    device(dir).is_some_and(|own| Some(own) != device(Path::new("/")))
}

#[cfg(test)]
mod tests {
    use super::Contents::*;
    use super::*;

    #[test]
    fn data_is_used_or_both_directories_are_named() {
        let dir = |name: &str, contents| Candidate {
            path: format!("/nowhere/{name}").into(),
            origin: Origin::Flag,
            contents,
            is_recent: false,
        };
        let all = [Nothing, Etcd, Pontoon];
        for (ours, theirs) in all.into_iter().flat_map(|ours| all.map(|theirs| (ours, theirs))) {
            let (wanted, other) = (dir("wanted", ours), dir("other", theirs));
            let others = Vec::from_iter(other.has_data().then(|| other.clone()));
            let moved = decide(wanted.clone(), other.clone(), None, others.clone());
            let overridden = decide(wanted.clone(), wanted.clone(), Some(other), others);
            assert!(theirs != Pontoon || !moved.as_ref().is_ok_and(|chosen| chosen.is_same(&wanted)));
            assert_eq!(overridden.is_ok(), ours == Pontoon || theirs == Nothing);
            for outcome in [moved, overridden] {
                match outcome {
                    Ok(chosen) => assert!(chosen.has_data() || theirs == Nothing),
                    Err(error) => assert!(
                        ["/wanted", "/other"]
                            .iter()
                            .all(|name| error.to_string().contains(name))
                    ),
                }
            }
        }
    }
}
