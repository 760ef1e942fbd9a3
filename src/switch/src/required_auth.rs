//! Applies `--require-auth` while etcd serves. etcd ignores that flag, but it enforces the same
//! users as Mainstay. So it may run as long as authentication is on.

use std::time::Duration;

use mainstay_datadir::live_etcd;
use mainstay_identity::switch::Stage;
use mainstay_server::StartError;

use super::Board;
use super::etcd_view::{View, Viewer};

const PAUSE: Duration = Duration::from_millis(500);

/// Fails if etcd would serve the directory to every client.
///
/// A member that is about to join has no users yet, and is left to [`until_violated`].
pub(super) async fn check(board: &Board, viewer: &Viewer) -> Result<(), StartError> {
    let ballot = board.status().ballot.clone();
    let view = viewer.view();
    let has_own_state = view.inspection.is_unused || is_published(&view);
    let was_emptied = matches!(ballot.stage, Stage::Emptied { .. });
    if !board.config.require_auth || !has_own_state || was_emptied {
        return Ok(());
    }
    match viewer.on_worker(live_etcd::users).await? {
        Ok(users) if users.is_enabled() => Ok(()),
        Ok(_) => Err(violation()),
        Err(error) => Err(StartError::Bootstrap(format!(
            "--require-auth needs the users of etcd, which cannot be read: {error}"
        ))),
    }
}

/// Returns when the running etcd serves without authentication: root has disabled it, or the member
/// has joined an open cluster.
pub(super) async fn until_violated(board: &Board, viewer: &Viewer) -> StartError {
    if !board.config.require_auth {
        return std::future::pending().await;
    }
    let mut was_open = false;
    loop {
        board.runtime.sleep(PAUSE).await;
        let serves = is_published(&viewer.view());
        let users = viewer.on_worker(live_etcd::users).await;
        let is_open = serves && matches!(users, Ok(Ok(users)) if !users.is_enabled());
        // One look is not enough, because an emptied member may be replaying the entries from
        // before `auth enable`.
        if is_open && was_open {
            return violation();
        }
        was_open = is_open;
    }
}

/// Returns `true` if etcd has applied its own client URLs. It serves no client before that.
fn is_published(view: &View) -> bool {
    let own = view.outline.as_ref().and_then(|it| it.membership.member(view.inspection.member));
    own.is_some_and(|it| !it.client_urls.is_empty())
}

fn violation() -> StartError {
    let text = "etcd would serve every client, because authentication is off and etcd ignores \
                --require-auth. Start without that flag, and run `mainstayctl auth enable`. Or \
                take a restored backup over with --etcd-programs=none";
    StartError::Bootstrap(text.to_owned())
}
