//! `mainstay.admin.Certificates`: the client certificates that no member accepts.

use mainstay_command::RevocationChange;
use mainstay_proto::admin::certificates_server::Certificates;
use mainstay_proto::admin::{RevocationStatusRequest, RevocationStatusResponse, Revocations};
use mainstay_store::cluster::revocations;
use mainstay_tls::{PeerIdentity, is_certificate_id};
use tonic::{Request, Response, Status};

use super::{Api, ServedBy, fail};

const NAME_BYTES_MAX: usize = revocations::Revocations::TEXT_BYTES_MAX;

#[tonic::async_trait]
impl Certificates for Api {
    async fn change_revocations(
        &self,
        request: Request<RevocationChange>,
    ) -> Result<Response<Revocations>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let admin = self.admin(&caller).await?;
        check(request.get_ref(), request.extensions().get())
            .map_err(|text| Status::invalid_argument(format!("mainstay: {text}")))?;
        let revoked = admin.change_revocations(request.into_inner()).await.map_err(fail)?;
        Ok(Response::new(Revocations { revoked }))
    }

    async fn revocation_status(
        &self,
        request: Request<RevocationStatusRequest>,
    ) -> Result<Response<RevocationStatusResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let status = self.admin(&caller).await?.revocation_status().await.map_err(fail)?;
        Ok(Response::new(RevocationStatusResponse {
            revoked: status.revoked,
            lost: status.lost,
            asks_for_certificates: self.handle.limits().asks_for_certificates,
        }))
    }
}

/// `own` is the certificate of the caller's connection.
fn check(change: &RevocationChange, own: Option<&PeerIdentity>) -> Result<(), &'static str> {
    let revoked = || change.revoked.iter().map(|it| &it.id);
    if !revoked().chain(&change.reinstated).all(|id| is_certificate_id(id)) {
        return Err("the id of a certificate has the form ISSUER:SERIAL, in lower-case hex");
    }
    if change.revoked.iter().any(|it| it.name.len() > NAME_BYTES_MAX) {
        return Err("the name of a certificate is too long");
    }
    if own.is_some_and(|own| revoked().any(|id| id == own.id())) {
        return Err("this would lock the caller out. Revoke its certificate with another one");
    }
    Ok(())
}
