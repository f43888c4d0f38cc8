//! `pontoon profile`: prints a profile as etcdctl's variables.

use std::path::Path;

use crate::terminal::error::CommandError;
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::shell_quote::shell_quote;
use crate::terminal::{output, private_file};

/// The variables name files, so the certificates are unpacked alongside the profile.
pub fn print_variables(global: &GlobalOptions) -> Result<(), CommandError> {
    let Some(path) = global.profile.as_deref().filter(|path| !path.is_empty()) else {
        return Err(CommandError::bad_arguments(
            "no profile is selected: set --profile or PONTOONCTL_PROFILE",
        ));
    };
    let profile = global.read_profile()?;
    let dir =
        std::path::absolute(Path::new(path).with_added_extension("d")).map_err(CommandError::of_files)?;
    if profile.has_certificates() && !dir.is_dir() {
        private_file::create_dir(&dir)?;
    }
    let unpack = |name: &str, pem: Option<String>| {
        let file = dir.join(name);
        let written = pem.map(|pem| private_file::replace(&file, &pem)).transpose()?;
        Ok::<_, CommandError>(written.map(|()| file.display().to_string()))
    };
    let variables = [
        ("ENDPOINTS", Some(profile.endpoints.join(","))),
        ("CACERT", unpack("ca.crt", profile.cacert)?),
        ("CERT", unpack("client.crt", profile.cert)?),
        ("KEY", unpack("client.key", profile.key)?),
        ("USER", profile.user),
        ("PASSWORD", profile.password),
    ];
    for (name, value) in variables {
        // Otherwise the variables of an earlier profile would remain.
        output::line(match value {
            Some(value) => format!("export ETCDCTL_{name}={}", shell_quote(value)),
            None => format!("unset ETCDCTL_{name}"),
        })?;
    }
    Ok(())
}
