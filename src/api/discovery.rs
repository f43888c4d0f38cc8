//! The Discovery service: the information that clients and new members need before they can authenticate.

use pontoon_proto::pb::pontoon::client::discovery_server::Discovery as Service;
use pontoon_proto::pb::pontoon::client::{IdentifyRequest, IdentifyResponse};
use tonic::{Request, Response, Status};

use super::Api;

#[tonic::async_trait]
impl Service for Api {
    async fn identify(&self, _: Request<IdentifyRequest>) -> Result<Response<IdentifyResponse>, Status> {
        let own = self.server.member_id();
        let members = self.server.members().into_iter();
        let own = members.filter(|member| member.id == own);
        let keys = self.server.replica().identity().cluster_keys();
        Ok(Response::new(IdentifyResponse {
            open_peer_port: keys.and_then(|keys| keys.open_port()).unwrap_or_default(),
            cluster_id: self.server.cluster_id(),
            peer_urls: own.flat_map(|member| member.peer_ur_ls).collect(),
        }))
    }
}
