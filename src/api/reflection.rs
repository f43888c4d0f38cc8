//! The services and descriptors that gRPC server reflection reports on the client port.

use pontoon_proto::pb;
use tonic_reflection::pb::{v1, v1alpha};
use tonic_reflection::server::Builder;

/// The package whose services only the peer port serves.
const PEER_PACKAGE: &str = "pontoon.peer";

/// The standard gRPC services, each with its descriptors.
const STANDARD_SERVICES: [(&str, &[u8]); 3] = [
    (
        tonic_health::pb::health_server::SERVICE_NAME,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
    ),
    (
        v1::server_reflection_server::SERVICE_NAME,
        v1::FILE_DESCRIPTOR_SET,
    ),
    (
        v1alpha::server_reflection_server::SERVICE_NAME,
        v1alpha::FILE_DESCRIPTOR_SET,
    ),
];

/// Returns a builder for either version of the reflection service.
pub fn builder() -> Builder<'static> {
    let mut builder = Builder::configure().register_encoded_file_descriptor_set(pb::DESCRIPTORS);
    for service in pb::REFLECTION.services() {
        if service.package_name() != PEER_PACKAGE {
            builder = builder.with_service_name(service.full_name());
        }
    }
    for (name, descriptors) in STANDARD_SERVICES {
        builder = builder
            .with_service_name(name)
            .register_encoded_file_descriptor_set(descriptors);
    }
    builder
}
