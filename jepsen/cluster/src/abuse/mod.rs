//! Tests whether three memory-limited members survive many abusive clients at the same time.
//!
//! Each member runs in its own [`Cgroup`] and is restarted if it dies. All [`abusers`] attack every
//! member in rounds, while a [`janitor`] compacts to keep the store from filling up and a
//! well-behaved [`bystander`] uses each member.
//!
//! The server passes if no member dies, no election takes place and the bystanders see no error.
//! All clients connect from the same IP address. With `--auth`, bystanders and abusers log in as
//! different users, and the abusers omit their token in every other round.

mod abusers;
mod attack;
mod bystander;
mod report;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use harness::{Cgroup, Channel, ENDS_WITH_PARENT, Endpoint, Plan, Process, flags, free_ports};
use http::HeaderValue;
use mainstay_proto::{authpb, etcdserverpb as pb};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use abusers::Abuser;
use attack::Target;
use bystander::Bystander;
use report::Report;

const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const COMPACTION_PERIOD: Duration = Duration::from_secs(2);
/// Each compaction keeps the revisions written during this many [`COMPACTION_PERIOD`]s.
const PERIODS_KEPT: usize = 5;
const PASSWORD: &str = "secret";

/// The options of `jepsen abuse`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// The server under test.
    #[arg(long, default_value = "target/release/mainstay")]
    server: PathBuf,
    /// An etcd binary to run the same test against afterwards. Its result doesn't affect the exit
    /// code.
    #[arg(long)]
    reference: Option<PathBuf>,
    /// How long the abuse lasts.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// The memory limit of each member.
    #[arg(long, default_value_t = 256)]
    megabytes: u64,
    /// Enable authentication.
    #[arg(long)]
    auth: bool,
    /// Run only these abusers. An unknown name prints the list.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Skip these abusers.
    #[arg(long, value_delimiter = ',')]
    skip: Vec<String>,
    /// The members to attack. Member 0 is the initial leader.
    #[arg(
        long, value_delimiter = ',', default_value = "0,1,2", value_parser =
        clap::value_parser!(u8).range(..3)
    )]
    members: Vec<u8>,
    /// The maximum random pause before each round of an abuser, in seconds. Longer pauses lighten
    /// the load.
    #[arg(long, default_value_t = 1)]
    pause: u32,
    /// Fail only if a member dies or a result is wrong. Use it for debug builds and on busy
    /// machines.
    #[arg(long)]
    survival_only: bool,
    /// Where to create the data directories. Don't use a tmpfs, whose files would count towards the
    /// memory limit.
    #[arg(long, default_value = "target/abuse")]
    directory: PathBuf,
    /// Keep the data directories and the logs.
    #[arg(long)]
    keep: bool,
}

/// Returns `true` if the server passed.
pub(crate) async fn run(options: Options) -> Result<bool> {
    let mut abusers = abusers::all();
    let names: Vec<_> = abusers.iter().map(|abuser| abuser.name).collect();
    if let Some(name) =
        options.only.iter().chain(&options.skip).find(|name| !names.contains(&name.as_str()))
    {
        bail!("{name} is not one of {}", names.join(", "));
    }
    let has = |list: &[String], abuser: &Abuser| list.iter().any(|name| name == abuser.name);
    abusers.retain(|abuser| {
        (options.only.is_empty() || has(&options.only, abuser)) && !has(&options.skip, abuser)
    });
    let abusers: Vec<_> = abusers.into_iter().map(Arc::new).collect();
    raise_descriptor_limit();
    let both = async {
        let ours = test(&options.server, &abusers, &options).await?;
        if let Some(reference) = &options.reference
            && let Err(error) = test(reference, &abusers, &options).await
        {
            println!("the test could not run against the reference: {error:#}");
        }
        let passed = ours.has_survived() && (options.survival_only || ours.is_undisturbed());
        println!("\n{}: {}", options.server.display(), if passed { "passed" } else { "FAILED" });
        Ok(passed)
    };
    // On a signal, drop the test's future so that its cgroups are removed.
    tokio::select! {
        biased;
        () = harness::interrupted() => bail!("interrupted"),
        passed = both => passed,
    }
}

/// Tests one server, and prints the results.
async fn test(binary: &Path, abusers: &[Arc<Abuser>], options: &Options) -> Result<Arc<Report>> {
    std::fs::create_dir_all(&options.directory)?;
    let directory =
        tempfile::Builder::new().disable_cleanup(options.keep).tempdir_in(&options.directory)?;
    let seconds = options.seconds;
    let auth = if options.auth { "on" } else { "off" };
    println!(
        "\n== {}: {seconds} s, {} MB each, authentication {auth}",
        binary.display(),
        options.megabytes
    );
    let mut members = start(binary, directory.path(), options).await?;
    let accesses: Vec<_> = members.iter().map(|member| member.access.clone()).collect();
    timeout(SETUP_TIMEOUT, prepare(&accesses, options.auth)).await?.context("the preparation")?;

    let report = Arc::new(Report::new());
    report.event(&format!(
        "{} is the leader; the logs are in {}",
        accesses[0].name,
        directory.path().display()
    ));
    let bystanders: Vec<_> =
        accesses.iter().map(|access| Bystander::new(access.clone(), report.clone())).collect();
    let running = spawn_bystanders(bystanders.clone())?;
    let abuse = async {
        let ready = async {
            while !bystanders.iter().all(|bystander| bystander.is_ready()) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(SETUP_TIMEOUT, ready).await.context("the well-behaved clients do not start")?;
        let cpu = || {
            [harness::cpu_time("self"), harness::cpu_time_of_all()].map(|time| time.as_secs_f64())
        };
        let mut tasks = JoinSet::new();
        let before = cpu();
        tasks.spawn(janitor(accesses.clone(), report.clone()));
        for abuser in abusers {
            let tally = lock(&report.abusers).entry(abuser.name).or_default().clone();
            for &place in &options.members {
                tasks.spawn(rounds(
                    abuser.clone(),
                    accesses[usize::from(place)].clone(),
                    place.into(),
                    Duration::from_secs(options.pause.into()),
                    tally.clone(),
                ));
            }
        }
        sleep(Duration::from_secs(seconds)).await;
        tasks.shutdown().await;
        let [own, all] = [0, 1].map(|place| cpu()[place] - before[place]);
        report.event(&format!(
            "the abuse has ended; the clients took {own:.0} s of CPU time, and the whole machine \
             {all:.0} s"
        ));
        tokio::join!(bystanders[0].finish(), bystanders[1].finish(), bystanders[2].finish());
        anyhow::Ok(())
    };
    tokio::select! {
        biased;
        ended = supervise(&mut members, &report) => ended?,
        ended = abuse => ended?,
    }
    running.stop().await;
    print!("{report}");
    Ok(report)
}

struct Member {
    /// Must be declared before `cgroup`. Fields drop in order, and the kernel refuses to remove a
    /// cgroup that still contains a process.
    process: Process,
    cgroup: Cgroup,
    plan: Plan,
    access: Arc<Access>,
    /// The cgroup's OOM kill count when we last looked.
    kills: u64,
}

/// Starts three members, and returns them with the leader first.
async fn start(binary: &Path, directory: &Path, options: &Options) -> Result<Vec<Member>> {
    let common = flags(&[
        ("quota-backend-bytes", "8589934592"),
        ("bcrypt-cost", "4"),
        ("auth-token-ttl", "86400"),
    ]);
    let mut members = Vec::new();
    for mut plan in Plan::cluster(binary, directory, &common)? {
        let cgroup = Cgroup::with_memory(options.megabytes << 20)?;
        let metrics = format!("127.0.0.1:{}", free_ports(1)?[0]);
        plan.arguments.push(format!("--listen-metrics-urls=http://{metrics}"));
        plan.launcher =
            ENDS_WITH_PARENT.map(str::to_owned).into_iter().chain(cgroup.launcher()).collect();
        let name = plan.name.clone();
        let endpoint = plan.endpoint.clone();
        let access = Arc::new(Access { name, endpoint, metrics, tokens: Mutex::default() });
        members.push(Member { process: plan.start()?, cgroup, plan, access, kills: 0 });
    }
    let mut leader = 0;
    for (place, Member { plan, process, access, .. }) in members.iter_mut().enumerate() {
        plan.wait_until_ready(process, Instant::now() + SETUP_TIMEOUT, Duration::from_millis(50))
            .await?;
        let status = access.status().await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = place;
        }
    }
    members.swap(0, leader);
    Ok(members)
}

/// Loads the abusers' data. With `with_auth`, also creates the users and enables authentication.
async fn prepare(accesses: &[Arc<Access>], with_auth: bool) -> Result<()> {
    let channel = accesses[0].connect(User::Root).await?;
    for txn in abusers::data() {
        KvClient::new(channel.clone()).txn(txn).await?;
    }
    if !with_auth {
        return Ok(());
    }
    let mut auth = AuthClient::new(channel);
    for (name, prefix) in User::NAMES.into_iter().zip(["", "bystander/", abusers::PREFIX]) {
        let user = name.to_owned();
        let role = name.to_owned();
        let password = PASSWORD.to_owned();
        auth.user_add(pb::AuthUserAddRequest {
            name: user.clone(),
            password,
            ..Default::default()
        })
        .await?;
        auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await?;
        if !prefix.is_empty() {
            let perm_type = authpb::permission::Type::Readwrite.into();
            let perm = Some(authpb::Permission {
                perm_type,
                key: prefix.into(),
                range_end: prefix.replace('/', "0").into(),
            });
            auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
                name: role.clone(),
                perm,
            })
            .await?;
        }
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    for access in accesses {
        access.clone().authenticate().await;
    }
    Ok(())
}

/// Samples the members' memory usage and restarts any member that dies. Returns only on error.
async fn supervise(members: &mut [Member], report: &Report) -> Result<()> {
    let mut logins = JoinSet::new();
    loop {
        for Member { process, cgroup, plan, access, kills } in &mut *members {
            let mut all = lock(&report.peaks);
            let peaks = all.entry(plan.name.clone()).or_default();
            peaks.cgroup = peaks.cgroup.max(cgroup.used());
            peaks.anonymous = peaks.anonymous.max(process.memory().1);
            peaks.sockets = peaks.sockets.max(cgroup.sockets());
            if process.runs() {
                continue;
            }
            if std::mem::replace(kills, cgroup.kills()) < *kills {
                report.kills.add("out of memory");
                report.event(&format!("{} ran out of memory", plan.name));
            } else {
                report.kills.add("another cause");
                report.event(&format!("{} has ended:\n{}", plan.name, process.log_tail()));
            }
            *process = plan.start()?;
            if access.token(User::Root).is_some() {
                logins.spawn(access.clone().authenticate());
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Runs rounds of `abuser` against one member forever. Rounds are numbered from `first`, and only
/// even ones send a token.
async fn rounds(
    abuser: Arc<Abuser>,
    access: Arc<Access>,
    first: u64,
    pause: Duration,
    tally: Arc<attack::Tally>,
) {
    for round in first..u64::MAX {
        // Jitter, so that different rounds overlap in different ways.
        sleep(pause.mul_f64(rand::random())).await;
        let target = Target {
            client: access.endpoint.address.clone(),
            metrics: access.metrics.clone(),
            token: access.token(User::Abuser).filter(|_| round % 2 == 0),
            tally: tally.clone(),
        };
        let _attacks: JoinSet<_> =
            abuser.attacks.iter().map(|attack| attack.clone().run(target.clone())).collect();
        sleep(abuser.round).await;
    }
}

/// Compacts all but the newest revisions, through each member in turn.
async fn janitor(accesses: Vec<Arc<Access>>, report: Arc<Report>) {
    let mut revisions = VecDeque::new();
    for access in accesses.iter().cycle() {
        sleep(COMPACTION_PERIOD).await;
        let compact = async {
            revisions.push_back(access.status().await?.header.context("no header")?.revision);
            if revisions.len() > PERIODS_KEPT {
                let revision = revisions.pop_front().expect("there are several");
                let request = pb::CompactionRequest { revision, physical: false };
                KvClient::new(access.connect(User::Root).await?).compact(request).await?;
                report.compactions.add("Ok");
            }
            anyhow::Ok(())
        };
        if let Err(error) =
            timeout(5 * COMPACTION_PERIOD, compact).await.unwrap_or_else(|late| Err(late.into()))
        {
            report.compactions.add(&error.to_string());
        }
    }
}

/// The thread that runs the bystanders. Dropping the handle also stops the thread, but doesn't wait
/// for it.
struct BystanderThread {
    stop: tokio::sync::oneshot::Receiver<()>,
    thread: std::thread::JoinHandle<()>,
}

impl BystanderThread {
    async fn stop(self) {
        drop(self.stop);
        let _ = tokio::task::spawn_blocking(|| self.thread.join()).await;
    }
}

/// Runs the bystanders on their own high-priority thread, because real clients wouldn't compete
/// with the members for CPU.
fn spawn_bystanders(bystanders: Vec<Arc<Bystander>>) -> Result<BystanderThread> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut stopped, stop) = tokio::sync::oneshot::channel();
    let thread = std::thread::spawn(move || {
        harness::set_priority(0, -20);
        for bystander in bystanders {
            runtime.spawn(bystander.run());
        }
        runtime.block_on(stopped.closed());
    });
    Ok(BystanderThread { stop, thread })
}

#[derive(Clone, Copy)]
enum User {
    Root,
    Bystander,
    Abuser,
}

impl User {
    const NAMES: [&str; 3] = ["root", "bystander", "abuser"];
}

/// What clients need to use a member.
struct Access {
    name: String,
    endpoint: Endpoint,
    metrics: String,
    /// The token of each [`User`], if authentication is on.
    tokens: Mutex<[Option<HeaderValue>; 3]>,
}

impl Access {
    fn token(&self, user: User) -> Option<HeaderValue> {
        lock(&self.tokens)[user as usize].clone()
    }

    async fn connect(&self, user: User) -> Result<Channel> {
        let mut channel = self.endpoint.connect(Duration::from_secs(5)).await?;
        channel.token = self.token(user);
        Ok(channel)
    }

    async fn status(&self) -> Result<pb::StatusResponse> {
        let mut client = MaintenanceClient::new(self.connect(User::Root).await?);
        Ok(client.status(pb::StatusRequest {}).await?.into_inner())
    }

    /// Logs in as each user, retrying until it succeeds. This is needed again after a restart,
    /// which may invalidate the old tokens.
    async fn authenticate(self: Arc<Self>) {
        for (place, name) in User::NAMES.into_iter().enumerate() {
            let attempt = || async {
                let request = pb::AuthenticateRequest {
                    name: name.to_owned(),
                    password: PASSWORD.to_owned(),
                };
                let mut auth = AuthClient::new(self.endpoint.connect(SETUP_TIMEOUT).await?);
                anyhow::Ok(auth.authenticate(request).await?.into_inner().token.parse()?)
            };
            loop {
                if let Ok(token) = attempt().await {
                    lock(&self.tokens)[place] = Some(token);
                    break;
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

/// Raises the soft `RLIMIT_NOFILE` to the hard limit, because the abusers open thousands of
/// connections.
fn raise_descriptor_limit() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid `rlimit` that outlives both calls.
    #[allow(unsafe_code)]
    unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        limit.rlim_cur = limit.rlim_max;
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
    }
}

fn lock<T>(content: &Mutex<T>) -> MutexGuard<'_, T> {
    content.lock().unwrap_or_else(PoisonError::into_inner)
}
