//! Messages and services generated from `proto/`, one module per package.
#![allow(missing_docs, clippy::all, rustdoc::all)]

/// etcd's API: KV, Watch, Lease, Cluster, Maintenance, Auth.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
/// Key-value pairs and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}
/// Users, roles, permissions.
pub mod authpb {
    tonic::include_proto!("authpb");
}
/// The lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}
/// The election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}
/// Pontoon's own messages.
pub mod pontoon {
    /// The commands in the Raft log.
    pub mod command {
        tonic::include_proto!("pontoon.command");
    }
    /// Pontoon's extensions to the etcd API on the client port.
    pub mod client {
        tonic::include_proto!("pontoon.client");
    }
    /// Requests between members.
    pub mod peer {
        tonic::include_proto!("pontoon.peer");
    }
}
/// The descriptors of all packages, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The parsed descriptors, to look up services, methods and message types.
pub static REFLECTION: std::sync::LazyLock<prost_reflect::DescriptorPool> = std::sync::LazyLock::new(|| {
    prost_reflect::DescriptorPool::decode(DESCRIPTORS).expect("the build script writes valid descriptors")
});

/// The path of a method in gRPC requests.
pub fn path(method: &prost_reflect::MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

include!(concat!(env!("OUT_DIR"), "/methods.rs"));
