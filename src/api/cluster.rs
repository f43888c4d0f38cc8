//! The Cluster service: lists the members, and adds, removes, updates and promotes them.

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::cluster_server::Cluster as Service;
use pontoon_proto::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, ResponseHeader,
};
use pontoon_proto::pb::pontoon::peer::change_members_request::Change;
use pontoon_proto::pb::pontoon::peer::{AddMember, PromoteMember, RemoveMember, UpdateMember};
use tonic::{Request, Response, Status};

use super::{Api, credentials, header, status};
use crate::admission::Ticket;
use crate::audit::Object;
use crate::server::members::key_change;

impl Api {
    /// Changes the membership. Returns the id of an added member, and the members after the change.
    async fn change_members(&self, ticket: &Ticket, change: Change) -> Result<(u64, Vec<Member>), Status> {
        ticket.audit().add_change(self.describe(&change));
        let id = self.server.membership().change(change).await.map_err(status)?;
        Ok((id, self.server.members()))
    }

    fn describe(&self, change: &Change) -> Object {
        let member = |id: u64| {
            let found = self.server.members().into_iter().find(|member| member.id == id);
            Object::of_member(id).with("name", found.unwrap_or_default().name)
        };
        match change {
            Change::Add(add) => Object::of("peer_urls", add.peer_urls.join(",")),
            Change::Remove(remove) => member(remove.id),
            Change::Update(update) => member(update.id).with("peer_urls", update.peer_urls.join(",")),
            Change::Promote(promote) => member(promote.id),
        }
    }

    /// The headers of this service have no revision, as in etcd.
    fn header_of_cluster(&self) -> Option<ResponseHeader> {
        Some(header(&self.server, 0))
    }
}

/// Validates peer URLs by etcd's rules, a scheme and an address without a path, and sorts them.
fn check_urls(urls: Vec<String>) -> Result<Vec<String>, Status> {
    let mut urls: Vec<String> = urls.iter().map(|url| url.trim().to_string()).collect();
    if urls.is_empty() || !urls.iter().all(|url| is_peer_url(url)) {
        return Err(status(Error::BadMemberUrls));
    }
    urls.sort();
    Ok(urls)
}

fn is_peer_url(url: &str) -> bool {
    let Some((scheme, address)) = url.split_once("://") else {
        return false;
    };
    if address.contains(char::is_control) {
        return false;
    }
    match scheme {
        "unix" | "unixs" => !address.is_empty(),
        "http" | "https" => {
            let port = address.rsplit_once(':').map(|(_, port)| port);
            // An IPv6 address has colons too, within brackets.
            let has_port = port.is_some_and(|port| port.parse::<u16>().is_ok()) && !address.ends_with(']');
            has_port && !address.contains(['/', '?', '#', '@', ' '])
        }
        _ => false,
    }
}

#[tonic::async_trait]
impl Service for Api {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        if request.into_inner().linearizable {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
        }
        Ok(Response::new(MemberListResponse {
            header: self.header_of_cluster(),
            members: self.server.members(),
        }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let ticket = credentials(&request).ticket;
        let request = request.into_inner();
        let add = AddMember {
            peer_urls: check_urls(request.peer_ur_ls)?,
            is_learner: request.is_learner,
        };
        let (id, members) = self.change_members(&ticket, Change::Add(add)).await?;
        Ok(Response::new(MemberAddResponse {
            header: self.header_of_cluster(),
            member: members.iter().find(|member| member.id == id).cloned(),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let ticket = credentials(&request).ticket;
        let id = request.into_inner().id;
        let (_, mut members) = self
            .change_members(&ticket, Change::Remove(RemoveMember { id }))
            .await?;
        if id == self.server.member_id() {
            // A member that removes itself has not applied the change.
            members.retain(|member| member.id != id);
        } else {
            key_change::wait(self.server.replica()).await;
        }
        let header = self.header_of_cluster();
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let ticket = credentials(&request).ticket;
        let request = request.into_inner();
        let update = UpdateMember {
            id: request.id,
            peer_urls: check_urls(request.peer_ur_ls)?,
        };
        let (_, members) = self.change_members(&ticket, Change::Update(update)).await?;
        let header = self.header_of_cluster();
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let ticket = credentials(&request).ticket;
        let id = request.into_inner().id;
        let (_, members) = self
            .change_members(&ticket, Change::Promote(PromoteMember { id }))
            .await?;
        let header = self.header_of_cluster();
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_url_requires_scheme_and_address() {
        for good in [
            "http://10.0.0.1:2380",
            "https://n1.example:1",
            "http://[::1]:2380",
            "unix://sock",
        ] {
            assert!(is_peer_url(good), "{good}");
        }
        for bad in [
            "",
            "10.0.0.1:2380",
            "http://10.0.0.1",
            "http://[::1]",
            "ftp://h:1",
            "http://h:1/path",
            "http://h:x",
            "unix://",
            "http://a\u{1b}[31m:2380",
        ] {
            assert!(!is_peer_url(bad), "{bad}");
        }
        assert!(check_urls(Vec::new()).is_err());
        assert_eq!(
            check_urls(vec!["http://b:1".into(), "http://a:1".into()]).unwrap(),
            ["http://a:1", "http://b:1"]
        );
    }
}
