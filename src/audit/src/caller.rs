//! Names the caller of a request.

use std::sync::Arc;

use mainstay_net::ConnectionInfo;

use crate::Fields;

/// Adds the address and the certificate of a request's connection.
pub fn caller(fields: Fields, extensions: &http::Extensions) -> Fields {
    let Some(connection) = extensions.get::<Arc<ConnectionInfo>>() else { return fields };
    let fields = fields.text("address", &connection.address);
    let Some(identity) = &connection.identity else { return fields };
    fields
        .text("certificate", identity.common_name())
        .text("serial", identity.serial())
        .text("certificate_id", identity.id())
}
