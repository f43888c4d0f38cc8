//! TLS for a client that speaks HTTP/1.1 instead of gRPC.

use std::path::PathBuf;
use std::sync::Arc;

use super::files::Reloading;
use super::verifier::Verifier;
use super::{Admission, ClientTls, Files, HandshakeThread, Loaded, Protocol, client_config};

impl ClientTls {
    /// Offers only HTTP/1.1, and verifies servers against the CAs in the file `ca`.
    pub fn for_http1(ca: PathBuf) -> anyhow::Result<ClientTls> {
        let files = Files {
            ca,
            ..Files::default()
        };
        let config = Reloading::new(files, |files| {
            let mut config = client_config(None, &Protocol::default(), Arc::new(Verifier::new(files)?))?;
            Arc::make_mut(&mut config).alpn_protocols = vec![b"http/1.1".to_vec()];
            Ok(Loaded::new(config, files.expiry()))
        })?;
        Ok(ClientTls {
            config,
            admission: Admission::default(),
            thread: HandshakeThread::default(),
        })
    }
}
