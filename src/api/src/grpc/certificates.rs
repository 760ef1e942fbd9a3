//! `mainstay.admin.Certificates`: the client certificates that no member accepts.

use mainstay_command::RevocationChange;
use mainstay_net::tls::{PeerIdentity, is_certificate_id};
use mainstay_proto::admin::Revocations;
use mainstay_proto::admin::certificates_server::Certificates;
use tonic::{Request, Response, Status};

use super::{Api, ServedBy, fail};

const NAME_BYTES_MAX: usize = 256;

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
