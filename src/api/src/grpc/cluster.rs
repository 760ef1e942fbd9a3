//! `etcdserverpb.Cluster`: the members.

use mainstay_errors::status::bad_member_urls;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_server::Cluster;
use mainstay_store::cluster::Member;
use mainstay_types::{NodeId, Revision};
use tonic::{Request, Response, Status};

use super::{Api, ServedBy, fail};

fn convert(member: Member) -> pb::Member {
    pb::Member {
        id: member.id.0,
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        is_learner: member.learner,
    }
}

fn convert_all(mut members: Vec<Member>) -> Vec<pb::Member> {
    members.sort_by_key(|member| member.id);
    members.into_iter().map(convert).collect()
}

/// The limit on the total length of a member's peer URLs. Every member keeps these URLs in memory
/// and compares them pairwise.
const URL_BYTES_MAX: usize = 8 << 10;

/// Checks peer URLs like etcd. There must be at least one, and each must have the form
/// `scheme://host:port` without a path.
fn check_urls(urls: &[String]) -> Result<(), Status> {
    let good = |url: &String| mainstay_config::Url::parse(url).is_ok();
    let is_long = urls.iter().map(String::len).sum::<usize>() > URL_BYTES_MAX;
    if urls.is_empty() || is_long || !urls.iter().all(good) {
        Err(bad_member_urls())
    } else {
        Ok(())
    }
}

impl Api {
    /// Returns the header for responses about the cluster. As in etcd, it has no revision.
    fn cluster_header(&self) -> Option<pb::ResponseHeader> {
        self.header(Revision(0))
    }

    /// Returns the members as clients see them. Arbiters have no client URLs there, because etcd's
    /// clients can take their endpoints from this list. The exception is a list without any other
    /// voter's URL, as after a recovery from the arbiter: such a client would never connect again.
    fn listed(&self, mut members: Vec<Member>) -> Vec<pb::Member> {
        let is_arbiter = |member: &Member| self.handle.is_arbiter(member.id);
        let serves = |it: &Member| !it.learner && !it.client_urls.is_empty() && !is_arbiter(it);
        if members.iter().any(serves) {
            for member in members.iter_mut().filter(|it| is_arbiter(it)) {
                member.client_urls.clear();
            }
        }
        convert_all(members)
    }
}

#[tonic::async_trait]
impl Cluster for Api {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        check_urls(&request.peer_urls)?;
        let mut urls = request.peer_urls;
        urls.sort();
        let (member, members) =
            self.admin(&caller).await?.member_add(urls, request.is_learner).await.map_err(fail)?;
        Ok(Response::new(pb::MemberAddResponse {
            header: self.cluster_header(),
            member: Some(convert(member)),
            members: self.listed(members),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let id = NodeId(request.into_inner().id);
        let members = self.admin(&caller).await?.member_remove(id).await.map_err(fail)?;
        Ok(Response::new(pb::MemberRemoveResponse {
            header: self.cluster_header(),
            members: self.listed(members),
        }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        // NB: Unlike etcd, validate the URLs. etcd would commit an unparsable URL here, and its
        // members would then panic at every start.
        if !request.peer_urls.is_empty() {
            check_urls(&request.peer_urls)?;
        }
        let id = NodeId(request.id);
        let members =
            self.admin(&caller).await?.member_update(id, request.peer_urls).await.map_err(fail)?;
        Ok(Response::new(pb::MemberUpdateResponse {
            header: self.cluster_header(),
            members: self.listed(members),
        }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let wants_all_urls = request.metadata().contains_key(mainstay_proto::ALL_URLS_HEADER);
        if request.into_inner().linearizable {
            self.handle.read_barrier(&caller).await.map_err(fail)?;
        }
        let members = self.handle.members(&caller).map_err(fail)?;
        Ok(Response::new(pb::MemberListResponse {
            header: self.cluster_header(),
            members: if wants_all_urls { convert_all(members) } else { self.listed(members) },
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let id = NodeId(request.into_inner().id);
        let members = self.admin(&caller).await?.member_promote(id).await.map_err(fail)?;
        Ok(Response::new(pb::MemberPromoteResponse {
            header: self.cluster_header(),
            members: self.listed(members),
        }))
    }
}
