//! The command's requests to each member. They go to Mainstay, which listens beside etcd's client
//! port while it is etcd's parent.

use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use mainstay_client::{Client, Credentials};
use mainstay_config::Url;
use mainstay_identity::switch::{
    Attempt, Login, ORDER_PATH, Reply, Request, STATUS_PATH, Status, Wish,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::{size, table};
use mainstay_types::text::printable;

pub(super) const STATUS_LIMIT: Duration = Duration::from_secs(2);

/// A member checks the password, and asks its peers.
const ORDER_LIMIT: Duration = Duration::from_secs(10);

/// The default of `--switch-port-offset`.
const PORT_OFFSET: u32 = 113;

/// For each of [`Members::active`], its status, or why there is none.
pub(super) type Statuses = Vec<Result<Status, String>>;

pub(super) struct Members<'a> {
    pub(super) shell: &'a Shell,
    pub(super) is_back: bool,
    /// The member list from before the switch.
    pub(super) listed: pb::MemberListResponse,
    /// The members that take part, by name: all but the learners that have never started.
    pub(super) active: Vec<pb::Member>,
    port_offset: u32,
    login: Login,
}

fn beside(url: &str, port_offset: u32) -> Option<String> {
    Some(Url::parse(url).ok()?.beside(port_offset)?.to_string())
}

async fn fetch(
    shell: &Shell,
    url: &str,
    path: &'static str,
    body: Option<Vec<u8>>,
    limit: Duration,
) -> Result<Vec<u8>, String> {
    let client = shell.client_of(vec![url.to_owned()]).map_err(|it| it.text)?;
    let page = client.own_page(path, body, limit).await.map_err(|it| it.to_string())?;
    Ok(page.body.into())
}

async fn status_at(
    shell: &Shell,
    url: &str,
    member: u64,
    path: &'static str,
    limit: Duration,
) -> Result<Status, String> {
    let body = fetch(shell, url, path, None, limit).await?;
    let status = serde_json::from_slice::<Status>(&body).ok();
    status.filter(|it| it.member == member).ok_or("it is not this member".to_owned())
}

/// Returns the status of the parent of the etcd at `url`, if it has one at the default port.
pub async fn status_beside(shell: &Shell, url: &str, member: u64) -> Option<Status> {
    status_at(shell, &beside(url, PORT_OFFSET)?, member, STATUS_PATH, STATUS_LIMIT).await.ok()
}

impl<'a> Members<'a> {
    pub(super) async fn list(
        shell: &'a Shell,
        client: &Client,
        port_offset: u32,
        is_back: bool,
    ) -> Outcome<Self> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = client.member_list(request, shell.limit()).await.map_err(Failure::from);
        let listed = listed.map_err(|it| it.with_context("no voter lists the members: ", ""))?;
        let mut active = listed.members.clone();
        active.retain(|it| !it.is_learner || !it.client_urls.is_empty());
        // The names are only ever shown.
        active.iter_mut().for_each(|it| it.name = printable(&it.name));
        active.sort_by(|a, b| a.name.cmp(&b.name));
        let login = match shell.credentials()? {
            Credentials::None => Login::Certificate,
            Credentials::Password { user, password } => Login::Password { user, password },
            Credentials::Token(token) => Login::Token(token),
        };
        Ok(Self { shell, is_back, listed, active, port_offset, login })
    }

    pub(super) fn target(&self) -> &'static str {
        if self.is_back { "etcd" } else { "Mainstay" }
    }

    pub(super) fn has_arrived(&self, status: &Status) -> bool {
        status.runs_etcd == self.is_back && is_settled(status)
    }

    pub(super) fn is_as_before(&self, status: &Status) -> bool {
        status.runs_etcd != self.is_back && is_settled(status)
    }

    pub(super) async fn ask_all(&self, path: &'static str, limit: Duration) -> Statuses {
        let ask = async |member| Ok(self.find(member, path, limit).await?.status);
        join_all(self.active.iter().map(ask)).await
    }

    /// Fetches a member's status from Mainstay, at whichever port that listens.
    async fn find(
        &self,
        member: &pb::Member,
        path: &'static str,
        limit: Duration,
    ) -> Result<Found, String> {
        let side_urls = member.client_urls.iter().filter_map(|it| beside(it, self.port_offset));
        let mut urls = [Vec::from_iter(side_urls), member.client_urls.clone()];
        if self.is_back {
            urls.reverse();
        }
        let Some(usual) = urls[0].first() else {
            return Err(format!("member {:x} has no client port. Start or remove it", member.id));
        };

        let usual_error = std::sync::OnceLock::new();
        let ask =
            async |url: &String| match status_at(self.shell, url, member.id, path, limit).await {
                Ok(status) => Ok(Found { url: url.clone(), status }),
                Err(error) if url == usual => {
                    usual_error.get_or_init(|| error);
                    Err(())
                }
                Err(_) => Err(()),
            };
        match select_ok(urls.iter().flatten().map(|url| Box::pin(ask(url)))).await {
            Ok((found, _)) => Ok(found),
            Err(()) => Err(format!(
                "Mainstay does not respond at {usual} ({}). Check that it is rolled out there, \
                 that the port is open, and that its log has no warning about certificates",
                usual_error.get().cloned().unwrap_or_default()
            )),
        }
    }

    /// Sends `wish` with the login, but only to a port that has responded as this member.
    async fn tell(&self, member: &pb::Member, wish: Wish) -> Reply {
        let url = self.find(member, STATUS_PATH, ORDER_LIMIT).await?.url;
        let request = Request { wish, is_back: self.is_back, login: self.login.clone() };
        let request = serde_json::to_vec(&request).expect("it is a plain record");
        let reply = fetch(self.shell, &url, ORDER_PATH, Some(request), ORDER_LIMIT).await;
        let reply =
            reply.map_err(|it| format!("it takes no order ({it}). Upgrade Mainstay there"))?;
        serde_json::from_slice(&reply).map_err(|it| it.to_string())?
    }

    /// Tells the members that root is waiting. Returns for each one why it has not listened.
    pub(super) async fn prepare(&self) -> Vec<Option<String>> {
        let replies = join_all(self.active.iter().map(|it| self.tell(it, Wish::Prepare))).await;
        replies.into_iter().map(Result::err).collect()
    }

    /// Lets the first member name an attempt, and orders the others to take part in it.
    pub(super) async fn order(&self) -> Outcome<Attempt> {
        let mut attempt = None;
        for member in &self.active {
            let reply = self.tell(member, attempt.map_or(Wish::Begin, Wish::Join)).await;
            attempt = reply.map_err(|why| {
                let why = printable(&why);
                failed(format!("{} rejects the order, and nothing has changed: {why}", member.name))
            })?;
        }
        attempt.ok_or_else(|| failed("no member has named the attempt"))
    }

    /// Returns an indented line for each silent member, and for each of the others' `texts`.
    pub(super) fn lines(
        &self,
        statuses: &Statuses,
        texts: impl Fn(&Status) -> Vec<String>,
    ) -> String {
        let mut lines = String::new();
        for (member, status) in self.active.iter().zip(statuses) {
            let texts = status.as_ref().map_or_else(|error| vec![error.clone()], &texts);
            let texts = texts.iter().filter(|it| !it.is_empty());
            lines.extend(texts.map(|text| format!("\n  {}: {}", member.name, printable(text))));
        }
        lines
    }

    pub(super) fn table(&self, statuses: &Statuses) -> String {
        let row = |(member, status): (&pb::Member, &Result<Status, String>)| {
            let Ok(it) = status else {
                return [&member.name, "?", "-", "-", "no"].map(str::to_owned).to_vec();
            };
            let minor = it.etcd_minors.first().filter(|_| it.runs_etcd);
            let is_ready = it.obstacles.is_empty() && it.preparing.is_empty();
            vec![
                member.name.clone(),
                minor.map_or("Mainstay".to_owned(), |minor| format!("etcd 3.{minor}")),
                size(it.etcd_bytes),
                format!("{} s", it.pause_millis.div_ceil(1000)),
                if is_ready { "yes" } else { "no" }.to_owned(),
            ]
        };
        let rows = Vec::from_iter(self.active.iter().zip(statuses).map(row));
        table(&["member", "runs", "size in etcd", "expected pause", "ready"], &rows)
    }
}

/// Where Mainstay has responded for a member.
struct Found {
    url: String,
    status: Status,
}

fn is_settled(status: &Status) -> bool {
    status.attempt.is_none() && !status.ballot.is_undecided()
}
