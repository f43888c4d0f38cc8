//! Keeps an import from exposing keys that the source protects. Users and roles are not imported.

use pontoon_client::{ApiError, Client, ClientError, Options};
use pontoon_proto::pb::etcdserverpb::AuthStatusRequest;
use tonic::Code;

use crate::terminal::error::CommandError;

/// Fails if the source has authentication enabled, and the target does not.
pub async fn check(source: &Client, target: &Client, options: &Options) -> Result<(), CommandError> {
    if is_enabled(source, options).await? && !is_enabled(target, options).await? {
        return Err(CommandError::other(
            "the source has authentication enabled and the target does not, so anyone could read and change the \
             imported keys: create the users and roles at the target, run `pontoon auth enable` there, and import \
             with --user",
        ));
    }
    Ok(())
}

async fn is_enabled(client: &Client, options: &Options) -> Result<bool, ClientError> {
    match client.auth_status(AuthStatusRequest {}).await {
        Ok(status) => Ok(status.enabled),
        // etcd shows the status only to root.
        Err(error) if error.api_error() == Some(ApiError::PermissionDenied) => Ok(true),
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            Ok(client.token_to_lend().await?.is_some() || checks_passwords(client, options).await?)
        }
        Err(error) => Err(error),
    }
}

/// etcd 3.4 has no status, and this client may be authenticated by its certificate. Without authentication, etcd
/// rejects a login with an error of its own.
async fn checks_passwords(client: &Client, options: &Options) -> Result<bool, ClientError> {
    let nobody = Options {
        login: Some(("pontoon-import".to_string(), "none".to_string())),
        identity: None,
        ..options.clone()
    };
    match Client::with(client.endpoints(), nobody)?.token_to_lend().await {
        Err(ClientError::Login(_)) => Ok(true),
        token => Ok(token?.is_some()),
    }
}
