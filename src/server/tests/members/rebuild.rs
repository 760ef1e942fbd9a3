//! A member replaces its store by a copy from another one.

use std::path::Path;

use mainstay_command::{AlarmAction, Op};
use mainstay_datadir::DataDirPaths;
use mainstay_datadir::findings::{Record, Repair};
use mainstay_runtime::files::Files;
use mainstay_storage::generations;
use mainstay_store::cluster::alarms::CORRUPT;

use super::*;

async fn raise_alarm(local: &LocalMember) {
    let action = AlarmAction::Activate;
    let member = local.id().0;
    local.propose(Op::Alarm { action, member, alarm: CORRUPT }).await.expect("the alarm is on");
}

/// Waits until the store of a stopped member is closed, and returns its directory.
fn closed(data_dir: &Path) -> std::path::PathBuf {
    let current =
        generations::current(&Files, &data_dir.join("member/snap/store")).expect("a store");
    mainstay_storage::closing(&current).iter().for_each(mainstay_storage::Closing::wait);
    current
}

async fn start_both(rt: &Runtime, dir: &Path) -> (Server, Server) {
    let urls = ["a", "b"].map(|name| format!("{name}={}", peer_url(dir, name)));
    let cluster = format!("--initial-cluster={}", urls.join(","));
    let member = |name| {
        let flags = [cluster.clone(), format!("--name={name}")];
        start(neighbour(dir, name, &flags), rt.clone())
    };
    let (a, b) = tokio::join!(member("a"), member("b"));
    (a.expect("started"), b.expect("started"))
}

#[test]
fn a_store_that_has_lost_its_end_is_rebuilt() {
    let temporary = tempfile::tempdir().expect("dir");
    let dir = temporary.path();
    run(|rt| async move {
        let (a, b) = start_both(&rt, dir).await;
        raise_alarm(b.local()).await;
        b.stop().await;
        a.stop().await;
    });
    closed(&dir.join("a"));
    let store = closed(&dir.join("b"));
    let file = std::fs::File::options().write(true).open(store.join("data.mdb")).expect("opened");
    file.set_len(2 << 12).expect("shortened");
    let paths = DataDirPaths::new(&dir.join("b"), None);
    mainstay_datadir::rebuild::request(&Files, &paths).expect("requested");
    run(|rt| async move {
        let (a, b) = start_both(&rt, dir).await;
        assert!(!b.local().reader().is_corrupt(b.local().id()));
        b.stop().await;
        a.stop().await;
    });
}

#[test]
fn the_alarm_ends_although_the_member_was_killed_after_the_rebuild() {
    let temporary = tempfile::tempdir().expect("dir");
    let dir = temporary.path();
    run(|rt| async move {
        let server = start(config(dir, &[]), rt).await.expect("started");
        raise_alarm(server.local()).await;
        server.stop().await;
    });
    closed(dir);
    // The member records this when it has switched to the copy.
    let paths = &DataDirPaths::new(dir, None);
    let record = Record { unfinished: Some(Repair::Rebuild), ..Record::default() };
    record.write(&Files, paths).expect("written");
    run(|rt| async move {
        let server = start(config(dir, &[]), rt).await.expect("started");
        let local = server.local();
        assert!(!local.reader().is_corrupt(local.id()));
        assert_eq!(Record::read(&Files, paths).unfinished, None);
        server.stop().await;
    });
}
