//! Gives each pod of the StatefulSet `NAME-replica` a learner's seat, and removes the other seats.
//! These members never vote, so Kubernetes may start and stop their pods as it likes.

use mainstay_proto::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest};
use mainstay_shell::Shell;
use mainstay_shell::failure::Outcome;

/// The chart's schema has the same limit, which leaves one of its six learners for a new voter.
const REPLICAS_MAX: usize = 5;

pub(super) async fn provide(
    shell: &Shell,
    release: &str,
    namespace: &str,
    count: usize,
) -> Outcome {
    let client = shell.client()?;
    let limit = shell.limit();
    let members =
        client.member_list(MemberListRequest { linearizable: true }, limit).await?.members;
    for number in 0..REPLICAS_MAX {
        let name = format!("{release}-replica-{number}");
        let url = format!("https://{name}.{release}-replica-peers.{namespace}.svc:2380");
        match members.iter().find(|it| it.peer_urls.contains(&url)) {
            None if number < count => {
                let request = MemberAddRequest { peer_urls: vec![url], is_learner: true };
                client.member_add(request, limit).await?;
                println!("Added {name} as a read replica.");
            }
            Some(member) if number >= count => {
                client.member_remove(MemberRemoveRequest { id: member.id }, limit).await?;
                println!("Removed the read replica {name}.");
            }
            _ => {}
        }
    }
    Ok(())
}
