//! The protocol that Pontoon's members and clients share: protobuf messages, gRPC services and API errors.
//! The `status` feature adds the JSON that members send to the tools.
//!
//! This crate does no I/O. `build.rs` generates [`pb`] from the `proto/` directory of the repository.

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

mod author;
pub mod codec;
pub mod duration;
pub mod error;
pub mod go;
pub mod input;
pub mod label;
pub mod lock_queue;
pub mod login_proof;
pub mod message;
pub mod pb;
pub mod probe;
#[cfg(feature = "status")]
pub mod status;

use bytes::Bytes;

/// The version reported to clients by default. Clients use it to select features, so it is the etcd version
/// that this server is compatible with.
pub const ETCD_VERSION: &str = "3.5.37";

/// Whether this build has the optimization level of the `release` profile.
#[doc(hidden)]
pub const IS_FULLY_OPTIMIZED: bool = matches!(env!("OPT_LEVEL").as_bytes(), b"3");

/// Metadata of `Maintenance.Snapshot`. In a request, the value `true` accepts a backup without the versions
/// that are damaged. In the response, it names those versions.
pub const SKIP_DAMAGED: &str = "pontoon-skip-damaged";

/// Returns the `range_end` that selects all keys with this prefix. If no key follows them, the result is
/// `\0`, which means the end of the key space.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != 0xff) else {
        return Bytes::from_static(b"\0");
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_increments_the_last_byte_below_0xff() {
        assert_eq!(prefix_end(b"ab"), "ac");
        assert_eq!(prefix_end(b"a\xff\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), "\0");
        assert_eq!(prefix_end(b""), "\0");
    }
}
