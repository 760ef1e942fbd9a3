//! Tests `etcd-client` under `failover.sh`: authentication, TLS, a watch through a large value and
//! a burst, and a watch and a lease that survive each member being killed. The crate doesn't resume
//! watches, so we do that ourselves.

use std::collections::BTreeMap;
use std::env::var;
use std::time::{Duration, Instant};

use etcd_client::{
    Certificate, Client, ConnectOptions, Error, Event, EventType, GetOptions, Identity, KeyValue,
    PutOptions, TlsOptions, WatchOptions,
};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

const PREFIX: &str = "app/rust/";
const PAUSE: Duration = Duration::from_millis(20);

fn setting(name: &str) -> String {
    var(name).unwrap_or_else(|_| panic!("failover.sh sets {name}"))
}

async fn authenticate(password: &str) -> Result<Client, Error> {
    let file = |name: &str| std::fs::read(setting(name)).expect("failover.sh has made the file");
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(file("CA")))
        .identity(Identity::from_pem(file("CERT"), file("KEY")))
        .domain_name("localhost");
    let options = ConnectOptions::new()
        .with_tls(tls)
        .with_user(setting("APP_USER"), password)
        .with_auto_token_refresh(true)
        .with_timeout(Duration::from_secs(3));
    let endpoints: Vec<String> = setting("ENDPOINTS").split(',').map(str::to_owned).collect();
    Client::connect(endpoints, Some(options)).await
}

/// Retries a call until it succeeds, so it may take effect more than once.
async fn insist<T>(mut call: impl AsyncFnMut() -> Result<T, Error>) -> T {
    loop {
        match call().await {
            Ok(response) => return response,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Puts a key under `PREFIX`, and returns the revision.
async fn write(client: Client, key: String, value: &str) -> i64 {
    let put = insist(async || client.clone().put(format!("{PREFIX}{key}"), value, None).await);
    put.await.header().expect("a header").revision()
}

/// Forwards the events of each response from revision `next` on, resuming after the last header's
/// revision whenever the watch fails.
async fn watch(mut client: Client, mut next: i64, responses: mpsc::UnboundedSender<Vec<Event>>) {
    loop {
        let options = WatchOptions::new().with_prefix().with_start_revision(next);
        // Only the creation has a timeout, because the stream goes idle after the last write.
        let Ok(Ok(mut stream)) =
            timeout(Duration::from_secs(3), client.watch(PREFIX, Some(options))).await
        else {
            sleep(PAUSE).await;
            continue;
        };
        while let Ok(Some(response)) = stream.message().await {
            if response.canceled() {
                break;
            }
            // The header of `created` has the store's revision, although history may follow.
            if response.created() {
                continue;
            }
            next = response.header().expect("a header").revision() + 1;
            responses.send(response.events().to_vec()).expect("the inbox outlives the watch");
        }
        sleep(PAUSE).await;
    }
}

/// The receiving end of `watch`, with the events that have been taken from it.
struct Inbox {
    responses: mpsc::UnboundedReceiver<Vec<Event>>,
    events: Vec<Event>,
}

impl Inbox {
    /// Waits for the next response, and returns the number of its events.
    async fn receive(&mut self) -> usize {
        let response = timeout(Duration::from_secs(30), self.responses.recv()).await;
        let events = response.expect("an event within 30 s").expect("the watch goes on");
        self.events.extend_from_slice(&events);
        events.len()
    }

    async fn receive_through(&mut self, revision: i64) {
        while self.events.is_empty() || self.newest().mod_revision() < revision {
            self.receive().await;
        }
    }

    fn newest(&self) -> &KeyValue {
        self.events.last().and_then(Event::kv).expect("an event has arrived")
    }
}

/// Writes a large value, and then many keys concurrently.
async fn burst(client: &Client, inbox: &mut Inbox) {
    let large = "x".repeat(1_000_000);
    let revision = write(client.clone(), "large".to_owned(), &large).await;
    inbox.receive_through(revision).await;
    assert!(inbox.newest().value() == large.as_bytes(), "the large value has changed");

    let tasks = LocalSet::new();
    let mut writers = JoinSet::new();
    for number in 0..setting("BURST").parse::<u32>().expect("BURST is a number") {
        writers.spawn_local_on(write(client.clone(), format!("burst/{number}"), "x"), &tasks);
    }
    let revisions = tasks.run_until(writers.join_all()).await;
    let last = revisions.into_iter().max().expect("BURST is not 0");
    while inbox.newest().mod_revision() < last {
        let count = inbox.receive().await;
        assert_eq!(count, 1, "the revisions in one response");
    }
    println!("ok a large value and a burst");
}

pub async fn run() -> Result<(), Error> {
    let rejection = authenticate("wrong").await.err().expect("a wrong password");
    assert!(rejection.to_string().contains("authentication failed"), "{rejection}: {rejection:?}");
    let mut client = authenticate(&setting("APP_PASSWORD")).await?;
    let rejection = client.put("other", "x", None).await.expect_err("a key of others");
    assert!(rejection.to_string().contains("permission denied"), "{rejection}");
    println!("ok authentication and TLS");

    let first = write(client.clone(), "first".to_owned(), "x").await;
    let (sender, responses) = mpsc::unbounded_channel();
    let watcher = tokio::spawn(watch(client.clone(), first, sender));
    let mut inbox = Inbox { responses, events: Vec::new() };
    // A watcher that is still catching up may get several revisions in one response.
    inbox.receive_through(first).await;
    burst(&client, &mut inbox).await;

    let lease = client.lease_grant(9, None).await?.id();
    let leased = PutOptions::new().with_lease(lease);
    client.put(format!("{PREFIX}leased"), "x", Some(leased)).await?;
    let renew = async |mut client: Client| {
        let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
        keeper.keep_alive().await?;
        Ok::<i64, Error>(responses.message().await?.map_or(0, |response| response.ttl()))
    };

    let mut killing = Command::new(setting("KILL_ALL")).spawn().expect("the command starts");
    let mut count = 0;
    let mut renewed = Instant::now();
    let killed = loop {
        write(client.clone(), (count % 10).to_string(), "x").await;
        if renewed.elapsed() > Duration::from_secs(2) {
            insist(async || renew(client.clone()).await).await;
            renewed = Instant::now();
        }
        if let Some(status) = killing.try_wait().expect("the command runs") {
            break status;
        }
        count += 1;
        sleep(PAUSE).await;
    };
    assert!(killed.success(), "killing the members: {killed}");
    assert_eq!(insist(async || renew(client.clone()).await).await, 9, "the lease has ended");
    // Retry, because the client may still fail one call per member with a stale connection error.
    let revoked = async || match client.clone().lease_revoke(lease).await {
        Err(Error::GRpcStatus(status)) if status.message().contains("lease not found") => Ok(()),
        other => other.map(drop),
    };
    insist(revoked).await;
    let everything = GetOptions::new().with_prefix();
    let left = insist(async || client.clone().get(PREFIX, Some(everything.clone())).await).await;
    // Revoking the lease was the last write.
    let last = left.header().expect("a header").revision();
    inbox.receive_through(last).await;

    // The watch has lost and repeated nothing if each key's versions run 1, 2, 3, and so on.
    let mut versions = BTreeMap::new();
    let mut revision = 0;
    for event in &inbox.events {
        let kv = event.kv().expect("an event has a key");
        assert!(kv.mod_revision() > revision, "revision {} after {revision}", kv.mod_revision());
        revision = kv.mod_revision();
        let key = kv.key_str()?.to_owned();
        if event.event_type() == EventType::Delete {
            assert_eq!((key.as_str(), revision), ("app/rust/leased", last));
            versions.remove(&key);
            continue;
        }
        let version = versions.entry(key).or_insert(0);
        *version += 1;
        assert_eq!(kv.version(), *version, "{kv:?}");
    }
    watcher.abort();
    let mut kept = BTreeMap::new();
    for kv in left.kvs() {
        kept.insert(kv.key_str()?.to_owned(), kv.version());
    }
    assert_eq!(kept, versions);
    println!("ok lease and watch, while each member was killed");
    Ok(())
}
