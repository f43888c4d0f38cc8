//! `auth`, `user`, `role`: authentication and RBAC.

pub mod user_keys;

use bytes::Bytes;
use clap::ArgAction;
use pontoon_client::{ApiError, Client, ClientError};
use pontoon_proto::go;
use pontoon_proto::pb::authpb::permission::Type;
use pontoon_proto::pb::authpb::{Permission, UserAddOptions};
use pontoon_proto::pb::etcdserverpb::*;

use crate::terminal::args::{OPEN_END, bytes_parser, prefix_range};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{range_name, role_lines};
use crate::terminal::program::Program;
use crate::terminal::shown::{for_terminal, shown};
use crate::terminal::{output, password};

/// Manage authentication: enable, disable, status
#[derive(clap::Subcommand)]
pub enum AuthCommand {
    /// Enable authentication; requires a root user, who is granted the root role
    Enable,
    /// Disable authentication
    Disable,
    /// Show whether authentication is enabled
    Status,
}

/// Manage users and their public keys: add, delete, get, list, passwd, grant-role, revoke-role
#[derive(clap::Subcommand)]
pub enum UserCommand {
    /// Add a user; prompts for a password if none is given
    Add(UserAddArgs),
    /// Delete a user
    Delete {
        /// User name
        username: String,
    },
    /// Show the roles of a user
    Get {
        /// User name
        username: String,
        /// Also show the permissions of those roles
        #[arg(long)]
        detail: bool,
    },
    /// List the users
    List,
    /// Set a user's password
    Passwd {
        /// User name
        username: String,
        #[command(flatten)]
        input: PasswordInput,
    },
    /// Grant a role to a user
    GrantRole {
        /// User name
        username: String,
        /// Role name
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// User name
        username: String,
        /// Role name
        role: String,
    },
    /// Add a public key that a user can authenticate with
    AddKey {
        /// User name
        username: String,
        /// Public key file, such as ~/.ssh/id_ed25519.pub; - for stdin
        #[arg(value_name = "PUBLIC-KEY")]
        public_key: String,
    },
    /// Revoke a user's public key and invalidate its tokens
    RevokeKey {
        /// User name
        username: String,
        /// Key fingerprint, as shown by list-keys, or public key file
        #[arg(value_name = "PUBLIC-KEY")]
        public_key: String,
    },
    /// List a user's public keys
    ListKeys {
        /// User name
        username: String,
    },
}

#[derive(clap::Args)]
pub struct UserAddArgs {
    /// User name, or NAME:PASSWORD
    username: String,
    /// Password of the new user
    #[arg(long, value_name = "VALUE")]
    new_user_password: Option<String>,
    /// Create a user without a password, who can authenticate only by certificate or public key
    #[arg(long)]
    no_password: bool,
    /// Public key file, such as ~/.ssh/id_ed25519.pub, to authenticate with instead of a password; --key is
    /// an alias unless --cert is given
    #[arg(long, value_name = "VALUE")]
    public_key: Option<String>,
    /// Also create a role of the same name that may read and write this prefix, and grant it; can be repeated
    #[arg(long, value_name = "PREFIX", value_parser = bytes_parser())]
    grant_prefix: Vec<Bytes>,
    #[command(flatten)]
    input: PasswordInput,
    #[arg(from_global)]
    key_file: Option<String>,
    #[arg(from_global)]
    cert: Option<String>,
}

#[derive(clap::Args)]
pub struct PasswordInput {
    /// If false, read the password once from stdin, without a prompt
    #[arg(long, value_name = "VALUE", action = ArgAction::Set, default_value_t = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = go::boolean)]
    interactive: bool,
}

impl PasswordInput {
    fn read(&self, user: &str) -> Result<String, CommandError> {
        if self.interactive {
            return password::prompt_twice(user);
        }
        let line = password::read_line()?;
        // etcdctl stores only the first word, and existing scripts may log in with that.
        if Program::current().is_etcds() {
            return Ok(line.split_whitespace().next().unwrap_or_default().to_string());
        }
        // The program that should have written the password has most likely failed.
        if line.is_empty() {
            return Err(CommandError::bad_arguments(
                "stdin has no password, so nothing was changed: write the password to its first line",
            ));
        }
        Ok(line)
    }
}

/// Manage roles: add, delete, get, list, grant-permission, revoke-permission
#[derive(clap::Subcommand)]
pub enum RoleCommand {
    /// Add a role with no permissions
    Add {
        /// Role name
        role: String,
    },
    /// Delete a role and revoke it from all users
    Delete {
        /// Role name
        role: String,
    },
    /// Show the permissions of a role
    Get {
        /// Role name
        role: String,
    },
    /// List the roles
    List,
    /// Grant a role a permission on a key or a range
    GrantPermission {
        /// Role name
        role: String,
        /// Permission type: read, write or readwrite
        #[arg(value_name = "TYPE")]
        kind: String,
        #[command(flatten)]
        range: PermissionRange,
    },
    /// Revoke a permission from a role; the range must match the granted range exactly
    RevokePermission {
        /// Role name
        role: String,
        #[command(flatten)]
        range: PermissionRange,
    },
}

#[derive(clap::Args)]
pub struct PermissionRange {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Bytes,
    /// End of the range (exclusive)
    #[arg(value_parser = bytes_parser())]
    endkey: Option<Bytes>,
    /// Apply to all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Apply to all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
}

pub async fn run_auth(context: &Context, command: AuthCommand) -> Result<(), CommandError> {
    match command {
        AuthCommand::Enable => {
            enable(&context.client).await?;
            super::member::warn_of_open_peer_port(&context.client).await;
            output::line("Authentication Enabled")
        }
        AuthCommand::Disable => {
            context.client.auth_disable(AuthDisableRequest {}).await?;
            output::line("Authentication Disabled")
        }
        AuthCommand::Status => {
            let response = context.client.auth_status(AuthStatusRequest {}).await?;
            let message = format!(
                "Authentication Status: {}\nAuthRevision: {}",
                response.enabled, response.auth_revision
            );
            context.print_line(message, &response)
        }
    }
}

/// Like etcdctl, creates and grants the root role if that is necessary.
async fn enable(client: &Client) -> Result<(), ClientError> {
    match client.auth_enable(AuthEnableRequest {}).await {
        Err(error) if error.api_error() == Some(ApiError::RootRoleNotExist) => {}
        result => return result.map(drop),
    }
    let root = || "root".to_string();
    match client.role_add(AuthRoleAddRequest { name: root() }).await {
        Err(error) if error.api_error() != Some(ApiError::RoleAlreadyExists) => return Err(error),
        _ => {}
    }
    let grant = AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    };
    client.user_grant_role(grant).await?;
    client.auth_enable(AuthEnableRequest {}).await.map(drop)
}

pub async fn run_user(context: &Context, command: UserCommand) -> Result<(), CommandError> {
    let client = &context.client;
    match command {
        UserCommand::Add(args) => user_add(context, args).await,
        UserCommand::Delete { username: name } => {
            let message = format!("User {name} deleted");
            let response = client.user_delete(AuthUserDeleteRequest { name }).await?;
            context.print_line(message, &response)
        }
        UserCommand::Get { username, detail } => user_get(context, username, detail).await,
        UserCommand::List => {
            let response = client.user_list(AuthUserListRequest {}).await?;
            context.print(lines(&response.users), &response)
        }
        UserCommand::Passwd { username, input } => {
            let request = AuthUserChangePasswordRequest {
                password: input.read(&username)?,
                name: username,
                ..Default::default()
            };
            let response = client.user_change_password(request).await?;
            context.print_line("Password updated".to_string(), &response)
        }
        UserCommand::GrantRole { username, role } => {
            let message = format!("Role {role} is granted to user {username}");
            let request = AuthUserGrantRoleRequest { user: username, role };
            let response = client.user_grant_role(request).await?;
            context.print_line(message, &response)
        }
        UserCommand::RevokeRole { username, role } => {
            let message = format!("Role {role} is revoked from user {username}");
            let request = AuthUserRevokeRoleRequest { name: username, role };
            let response = client.user_revoke_role(request).await?;
            context.print_line(message, &response)
        }
        UserCommand::AddKey { username, public_key } => {
            user_keys::add(context, &username, user_keys::read_keys(&public_key)?).await
        }
        UserCommand::RevokeKey { username, public_key } => {
            user_keys::revoke(context, &username, &public_key).await
        }
        UserCommand::ListKeys { username } => user_keys::list(context, &username).await,
    }
}

fn lines(names: &[String]) -> Vec<u8> {
    let lines = names
        .iter()
        .map(|name| [&for_terminal(name.as_bytes())[..], b"\n"].concat());
    lines.flatten().collect()
}

async fn user_add(context: &Context, args: UserAddArgs) -> Result<(), CommandError> {
    let username = &args.username;
    let no_password = args.no_password;
    // Read the keys first, so that a bad key file does not leave behind a user who cannot log in.
    let key_file = args.public_key.or(args.key_file.filter(|_| args.cert.is_none()));
    let keys = key_file.as_deref().map(user_keys::read_keys).transpose()?;
    let given = args.new_user_password.filter(|password| !password.is_empty());
    let (name, password) = match (given, username.split_once(':')) {
        _ if no_password => (username.clone(), String::new()),
        (Some(password), _) => (username.clone(), password),
        (None, Some(("", _))) => return Err(CommandError::bad_arguments("empty user name is not allowed")),
        (None, Some((name, password))) => (name.to_string(), password.to_string()),
        // An empty password never authenticates.
        (None, None) if keys.is_some() => (username.clone(), String::new()),
        (None, None) => (username.clone(), args.input.read(username)?),
    };
    if !args.grant_prefix.is_empty() {
        check_own_role(context, &name, &args.grant_prefix).await?;
    }
    let request = AuthUserAddRequest {
        name: name.clone(),
        password,
        options: Some(UserAddOptions { no_password }),
        ..Default::default()
    };
    let response = context.client.user_add(request).await?;
    context.print_line(format!("User {name} created"), &response)?;
    if !args.grant_prefix.is_empty() {
        add_own_role(context, &name, args.grant_prefix).await?;
    }
    user_keys::add(context, &name, keys.unwrap_or_default()).await
}

/// Refuses a `--grant-prefix` that would grant more than it names.
async fn check_own_role(context: &Context, name: &str, prefixes: &[Bytes]) -> Result<(), CommandError> {
    // An unset shell variable would otherwise grant all keys.
    if prefixes.iter().any(Bytes::is_empty) {
        return Err(CommandError::bad_arguments("--grant-prefix: must not be empty"));
    }
    let roles = context.client.role_list(AuthRoleListRequest {}).await?.roles;
    if name == "root" || roles.iter().any(|role| role == name) {
        return Err(CommandError::other(format!(
            "--grant-prefix: the role {} exists already: add the user without this option, and use grant-role",
            shown(name)
        )));
    }
    Ok(())
}

async fn add_own_role(context: &Context, name: &str, prefixes: Vec<Bytes>) -> Result<(), CommandError> {
    let client = &context.client;
    client.role_add(AuthRoleAddRequest { name: name.into() }).await?;
    for (key, range_end) in prefixes.into_iter().map(prefix_range) {
        let perm = Some(Permission {
            perm_type: Type::Readwrite.into(),
            key,
            range_end,
        });
        let name = name.to_string();
        client
            .role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
            .await?;
    }
    let (user, role) = (name.to_string(), name.to_string());
    let response = client
        .user_grant_role(AuthUserGrantRoleRequest { user, role })
        .await?;
    context.print_line(format!("Role {name} is granted to user {name}"), &response)
}

async fn user_get(context: &Context, name: String, detail: bool) -> Result<(), CommandError> {
    let response = context
        .client
        .user_get(AuthUserGetRequest { name: name.clone() })
        .await?;
    if !detail {
        let message = format!("User: {name}\nRoles: {}", response.roles.join(" "));
        return context.print_line(message.trim_end_matches(' ').to_string(), &response);
    }
    output::line(format!("User: {name}"))?;
    for role in response.roles {
        output::line("")?;
        let response = context
            .client
            .role_get(AuthRoleGetRequest { role: role.clone() })
            .await?;
        context.print(role_lines(&role, &response), &response)?;
    }
    Ok(())
}

pub async fn run_role(context: &Context, command: RoleCommand) -> Result<(), CommandError> {
    let client = &context.client;
    match command {
        RoleCommand::Add { role } => {
            let message = format!("Role {role} created");
            let response = client.role_add(AuthRoleAddRequest { name: role }).await?;
            context.print_line(message, &response)
        }
        RoleCommand::Delete { role } => {
            let message = format!("Role {role} deleted");
            let response = client.role_delete(AuthRoleDeleteRequest { role }).await?;
            context.print_line(message, &response)
        }
        RoleCommand::Get { role } => {
            let response = client.role_get(AuthRoleGetRequest { role: role.clone() }).await?;
            context.print(role_lines(&role, &response), &response)
        }
        RoleCommand::List => {
            let response = client.role_list(AuthRoleListRequest {}).await?;
            context.print(lines(&response.roles), &response)
        }
        RoleCommand::GrantPermission { role, kind, range } => {
            let (key, range_end) = permission_range(range)?;
            let permission = Permission {
                perm_type: permission_type(&kind)? as i32,
                key,
                range_end,
            };
            let message = format!("Role {role} updated");
            let request = AuthRoleGrantPermissionRequest {
                name: role,
                perm: Some(permission),
            };
            let response = client.role_grant_permission(request).await?;
            context.print_line(message, &response)
        }
        RoleCommand::RevokePermission { role, range } => {
            let given = range.key.clone();
            let (key, range_end) = permission_range(range)?;
            let message = revoked_message(&given, &range_end, &role);
            let request = AuthRoleRevokePermissionRequest { role, key, range_end };
            let response = client.role_revoke_permission(request).await?;
            context.print(message, &response)
        }
    }
}

fn revoked_message(key: &[u8], range_end: &[u8], role: &str) -> Vec<u8> {
    let what = if range_end.is_empty() { "key" } else { "range" };
    let range = range_name(key, range_end);
    let head = format!("Permission of {what} ");
    let tail = format!(" is revoked from role {role}\n");
    [head.as_bytes(), &range, tail.as_bytes()].concat()
}

fn permission_type(text: &str) -> Result<Type, CommandError> {
    match text.to_lowercase().as_str() {
        "read" => Ok(Type::Read),
        "write" => Ok(Type::Write),
        "readwrite" => Ok(Type::Readwrite),
        _ => Err(CommandError::bad_arguments(format!(
            "invalid permission type: {text}; expected read, write or readwrite"
        ))),
    }
}

fn permission_range(range: PermissionRange) -> Result<(Bytes, Bytes), CommandError> {
    let key = range.key;
    match (range.prefix, range.from_key, range.endkey) {
        (true, true, _) => Err(CommandError::bad_arguments(
            "--from-key and --prefix flags are mutually exclusive",
        )),
        // etcdctl ignores the end of the range in this case.
        (false, false, _) if key.is_empty() => Ok((prefix_range(key).0, Bytes::new())),
        (true, _, Some(_)) => Err(CommandError::bad_arguments(
            "unexpected endkey argument with --prefix flag",
        )),
        (_, true, Some(_)) => Err(CommandError::bad_arguments(
            "unexpected endkey argument with --from-key flag",
        )),
        (true, ..) => Ok(prefix_range(key)),
        (_, true, None) => Ok((prefix_range(key).0, OPEN_END)),
        (_, _, end) => Ok((key, end.unwrap_or_default())),
    }
}
