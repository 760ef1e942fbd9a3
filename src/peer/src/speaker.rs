//! Binds the caller on a peer port to the member that its certificate names.
//!
//! That needs `--peer-cert-names-member`, because etcd's members may share one certificate.

use std::sync::Arc;

use mainstay_config::Url;
use mainstay_datadir::report::seats;
use mainstay_identity::Seat;
use mainstay_net::ConnectionInfo;
use mainstay_store::cluster::Membership;
use mainstay_types::NodeId;
use tonic::{Request, Status};

/// The caller of a request. `None` stands for one that may speak for any member.
#[derive(Clone)]
pub(crate) struct Speaker(Option<Arc<ConnectionInfo>>);

impl Speaker {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let connection = request.extensions().get::<Arc<ConnectionInfo>>();
        Self(connection.filter(|it| it.names_member).cloned())
    }

    /// Fails unless the caller is the member of one of the `seats`. A member that has never started
    /// has no name yet, so its certificate must be valid for its URL.
    pub(crate) fn check_among(&self, seats: &[Seat]) -> Result<(), Status> {
        let Some(connection) = &self.0 else { return Ok(()) };
        let certificate = connection.identity.as_ref();
        let name = certificate.map_or("", |it| it.common_name());
        let is_at = |url: &String| {
            let Some(certificate) = certificate else { return false };
            Url::parse(url).is_ok_and(|url| certificate.is_valid_for(url.host()))
        };
        let fits = |seat: &Seat| match seat.name.as_str() {
            "" => seat.peer_urls.iter().any(is_at),
            known => known == name,
        };
        if seats.iter().any(fits) {
            return Ok(());
        }
        Err(Status::unauthenticated(format!(
            "the certificate is for {name:?}, which is not this member; see \
             --peer-cert-names-member"
        )))
    }

    /// Fails if `id` is another member than the caller. An unknown id passes, because a member that
    /// lags must hear its new leader. The caller must not send any data to such an id.
    pub(crate) fn check(&self, members: &Membership, id: NodeId) -> Result<(), Status> {
        if self.0.is_none() {
            return Ok(());
        }
        match seats(members).into_iter().find(|seat| seat.id == id) {
            Some(seat) => self.check_among(&[seat]),
            None => Ok(()),
        }
    }
}
