//! `pontoon init` and `pontoon cert`: the files of a cluster with mutual TLS and authentication.
//!
//! ```text
//! ca/             the two CAs with their keys, and the list of members; stays with the administrator
//! n1/             all that one member needs: its settings, its certificates, and a script for systemd
//! root.profile    the endpoints and credentials of one user
//! ```
//!
//! [`authority`] issues the certificates, [`member`] parses a member's address, and [`site`] writes the files. None
//! of them connects to a cluster.

mod authority;
mod member;
mod site;

use std::path::{Path, PathBuf};

use self::member::Member;
use self::site::Site;
use crate::terminal::error::CommandError;
use crate::terminal::output;
use crate::terminal::shell_quote::shell_quote;

/// Write the settings and certificates of a secure cluster: a directory for each member, and a profile for root
#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    /// Each member's name, and its DNS name or IP address. The client port is 2379 unless HOST:PORT names
    /// another; the next two ports are for peers and metrics
    #[arg(value_name = "NAME=HOST", required = true, value_delimiter = ',')]
    members: Vec<String>,
    /// A further DNS name or IP address under which clients reach the members, such as a load balancer's; can be
    /// repeated
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    extra_host: Vec<String>,
    #[command(flatten)]
    common: Common,
}

/// Issue or renew a certificate from the CAs of `pontoon init`: member, user, ca
#[derive(clap::Subcommand)]
pub enum CertCommand {
    /// Write the directory of a further member, or renew a member's certificates
    Member {
        /// Member name
        name: String,
        /// Its DNS name or IP address, and optionally its client port; not needed for a renewal
        host: Option<String>,
        #[command(flatten)]
        common: Common,
    },
    /// Write or renew a user's profile
    User {
        /// User name
        name: String,
        #[command(flatten)]
        common: Common,
    },
    /// Extend both CAs by ten years
    Ca {
        /// Also replace their keys, as after a leak. A member with a renewed certificate then refuses all old ones
        #[arg(long)]
        new_keys: bool,
        /// Directory that `pontoon init` has written
        #[arg(long, value_name = "DIR", default_value = ".")]
        dir: PathBuf,
    },
}

#[derive(clap::Args)]
#[group(skip)]
pub struct Common {
    /// Directory for the CAs, the members' directories and the profiles
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Validity of the certificates. Apple's systems refuse a server certificate of more than 825 days
    #[arg(long, value_name = "DAYS", default_value_t = 730)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

pub fn run(args: &Args) -> Result<(), CommandError> {
    let members = args.members.iter().map(|text| {
        let (name, host) = text.split_once('=').ok_or_else(|| {
            CommandError::bad_arguments(format!("{text:?}: expected NAME=HOST, such as n1=10.0.0.1"))
        })?;
        Member::parse(name, host)
    });
    let members = members.collect::<Result<Vec<_>, _>>()?;
    let extra_hosts = args.extra_host.iter().map(|host| member::parse_host(host));
    let site = Site::create(
        &args.common.dir,
        members.clone(),
        extra_hosts.collect::<Result<_, _>>()?,
        args.common.days,
    )?;
    let profile = word(&site.profile_path("root"));
    let names = Vec::from_iter(members.iter().map(|member| word(&site.path(&member.name))));
    output::line(format!(
        "Wrote {}, {profile} and {}.\n\n\
         1. Copy each member's directory to its machine.\n\
         2. {}\n\
         3. Check the cluster:\n     export PONTOONCTL_PROFILE={profile}\n     pontoon doctor\n\n\
         The CAs and root's profile give full access. Keep them private, and off the members' machines.",
        names.join(", "),
        word(&site.path(site::CA_DIR)),
        how_to_start(&site, &members[0].name),
    ))
}

pub fn run_cert(command: CertCommand) -> Result<(), CommandError> {
    match command {
        CertCommand::Member { name, host, common } => cert_member(&name, host.as_deref(), &common),
        CertCommand::User { name, common } => {
            let site = Site::open(&common.dir)?;
            let path = site.profile_path(&name);
            let is_renewal = path.exists();
            site.write_profile(&name, common.days)?;
            if is_renewal {
                return output::line(format!("Renewed {}.", word(&path)));
            }
            output::line(format!(
                "Wrote {}. If the user does not exist yet, add it as root:\n  \
                 pontoon user add {} --no-password --grant-prefix {}",
                word(&path),
                shell_quote(&name),
                shell_quote(format!("{name}/")),
            ))
        }
        CertCommand::Ca { dir, new_keys } => {
            Site::open(&dir)?.renew_authorities(new_keys)?;
            output::line(if new_keys {
                "Replaced both CAs. Old and new certificates do not accept each other: renew every member and \
                 profile, copy the files to all members at once, and then restart them one at a time."
            } else {
                "Renewed both CAs. To distribute them, renew every member and every profile."
            })
        }
    }
}

fn cert_member(name: &str, host: Option<&str>, common: &Common) -> Result<(), CommandError> {
    let mut site = Site::open(&common.dir)?;
    let given = host.map(|host| Member::parse(name, host)).transpose()?;
    let known = site.member(name).cloned();
    let Some(member) = given.or(known.clone()) else {
        return Err(CommandError::bad_arguments(format!(
            "there is no member {name:?}: to add it, also give its host"
        )));
    };
    let dir = word(&site.path(name));
    if !site.path(name).exists() {
        site.add_member(&member, common.days)?;
        return output::line(format!(
            "Wrote {dir}. Add any settings that you gave the other members, such as audit-reads, and copy it to \
             the member's machine.\n{}",
            how_to_start(&site, name)
        ));
    }
    match known {
        Some(known) if known == member => site.write_certificates(&member, common.days)?,
        Some(known) => {
            return Err(CommandError::other(format!(
                "{dir} is for the address {}: omit the host to renew its certificates, or move that directory \
                 aside to give the member another address",
                known.address(0)
            )));
        }
        None => return Err(site::exists(&site.path(name))),
    }
    output::line(format!(
        "Renewed the *.pem and *.crt files in {dir}. Copy them to the member, which reloads them. With systemd, \
         then run install-service again."
    ))
}

fn how_to_start(site: &Site, name: &str) -> String {
    let dir = site.path(name);
    format!(
        "Start the member there, with systemd or in the foreground:\n     sudo {}\n     pontoon serve --config-file {}",
        word(&dir.join(site::SCRIPT)),
        word(&dir.join(site::SETTINGS)),
    )
}

/// A path as a word of a command.
fn word(path: &Path) -> String {
    shell_quote(
        path.strip_prefix(".")
            .unwrap_or(path)
            .as_os_str()
            .as_encoded_bytes(),
    )
}
