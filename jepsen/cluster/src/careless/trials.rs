//! The damage trials: one of three members gets a bad sector, a wipe or an old copy of its
//! directory, while clients write and check their reads. The cluster must recover without a
//! command.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use operator::Part;
use rand::seq::IndexedRandom;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::clients::{Clients, RETRIES, Service, retry};
use super::machine::{Machine, main_file};
use super::site::Site;
use super::{Job, Pair, Runner, Task};
use crate::hosts;
use crate::members::{MEMBERS, name};

const SECTOR: usize = 4096;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Sector(Damage, Part),
    Wipe,
    Revert,
}

#[derive(Clone, Copy, PartialEq)]
enum Damage {
    Zeroed,
    Garbled,
    /// The sector has its content of a few seconds ago, as after a lost write.
    Stale,
    Unreadable,
    /// The file ends before the sector.
    Truncated,
}

const FAULTS: [(&str, Fault); 12] = [
    ("a zeroed sector in the store", Fault::Sector(Damage::Zeroed, Part::Store)),
    ("a garbled sector in the store", Fault::Sector(Damage::Garbled, Part::Store)),
    ("a stale sector in the store", Fault::Sector(Damage::Stale, Part::Store)),
    ("an unreadable sector in the store", Fault::Sector(Damage::Unreadable, Part::Store)),
    ("a truncated store", Fault::Sector(Damage::Truncated, Part::Store)),
    ("a zeroed sector in the log", Fault::Sector(Damage::Zeroed, Part::Log)),
    ("a garbled sector in the log", Fault::Sector(Damage::Garbled, Part::Log)),
    ("a stale sector in the log", Fault::Sector(Damage::Stale, Part::Log)),
    ("an unreadable sector in the log", Fault::Sector(Damage::Unreadable, Part::Log)),
    ("a truncated log", Fault::Sector(Damage::Truncated, Part::Log)),
    ("a wiped directory", Fault::Wipe),
    ("an old copy of the directory", Fault::Revert),
];

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Trial {
    /// An index in [`FAULTS`].
    fault: usize,
    hits_leader: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// Whether three voters served equal data for five seconds, without a restart.
    has_recovered: bool,
    /// Whether an undamaged member failed to return all acknowledged writes in the end.
    has_lost_writes: bool,
    gave_wrong_answer: bool,
}

/// Runs `count` trials on both servers and prints the results. Returns `true` if the server under
/// test recovered from all of them without a loss or a wrong answer.
pub(super) async fn compare(runner: &Runner, count: usize) -> Result<bool> {
    let only = runner.options.only.as_deref().unwrap_or("");
    let faults: Vec<_> = (0..FAULTS.len()).filter(|it| FAULTS[*it].0.contains(only)).collect();
    ensure!(!faults.is_empty(), "no fault contains {only:?}");
    let with_role = |hits_leader| faults.iter().map(move |&fault| Trial { fault, hits_leader });
    let kinds = with_role(true).chain(with_role(false));
    let runs = kinds.cycle().zip(0..count).map(async |(trial, number)| {
        let name = format!("trial-{number}");
        let pair: Pair<Outcome> = runner.run(Task::Trial(trial), &name).await?;
        eprintln!("{name} ({}): {:?} | {:?}", FAULTS[trial.fault].0, pair.server, pair.reference);
        if pair.server.is_good() {
            runner.delete_logs(&name)?;
        }
        anyhow::Ok((trial.fault, pair))
    });
    let results = join_all(runs).await.into_iter();
    let results: Vec<_> = results
        .filter_map(|it| it.inspect_err(|error| println!("No result: {error:#}")).ok())
        .collect();

    let print_row = |title: &str, fault: Option<usize>, counts: fn(&Outcome) -> bool| {
        let pairs = results.iter().filter(|(it, _)| fault.is_none_or(|fault| fault == *it));
        let pairs: Vec<_> = pairs.map(|(_, pair)| pair).collect();
        let server = pairs.iter().filter(|pair| counts(&pair.server)).count();
        let reference = pairs.iter().filter(|pair| counts(&pair.reference)).count();
        println!("| {title} | {} | {server} | {reference} |", pairs.len());
    };
    let names = runner.names();
    println!("\n| recovered from | trials | {} | {} |", names.server, names.reference);
    println!("|---|--:|--:|--:|");
    for fault in faults {
        print_row(FAULTS[fault].0, Some(fault), |it| it.has_recovered);
    }
    print_row("**all**", None, |it| it.has_recovered);
    print_row("*lost writes*", None, |it| it.has_lost_writes);
    print_row("*gave wrong answers*", None, |it| it.gave_wrong_answer);
    let good = results.iter().filter(|(_, pair)| pair.server.is_good()).count();
    println!("\n{} passed {good} of {count} trials", names.server);
    Ok(good == count)
}

impl Outcome {
    fn is_good(&self) -> bool {
        self.has_recovered && !self.has_lost_writes && !self.gave_wrong_answer
    }
}

impl Trial {
    /// Runs the trial in this process, which must be in a sandbox.
    pub(super) async fn run(self, job: &Job) -> Result<Outcome> {
        let mut site = Site::start(job, MEMBERS, false).await?;
        let (title, fault) = FAULTS[self.fault];
        let victim = rand::random_range(0..MEMBERS);
        for _ in 0..60 {
            retry(RETRIES, || site.clients.write(0, "the start")).await?;
        }
        let was_wrong = Arc::new(AtomicBool::new(false));
        for member in 0..MEMBERS {
            tokio::spawn(work(site.clients.clone(), member, was_wrong.clone()));
        }
        if matches!(fault, Fault::Revert | Fault::Sector(Damage::Stale, _)) {
            site.machines[victim].copy_data(&site.machines[victim].snapshot())?;
        }
        sleep(Duration::from_millis(rand::random_range(2_000..4_000))).await;
        site.make_leader(if self.hits_leader { victim } else { (victim + 1) % MEMBERS }).await?;

        site.note(format!("{} gets {title}", name(victim)));
        let machine = &mut site.machines[victim];
        machine.kill();
        match fault {
            Fault::Sector(damage, part) => damage_sector(machine, damage, part)?,
            Fault::Wipe => machine.wipe()?,
            Fault::Revert => machine.revert("")?,
        }
        machine.start()?;
        let state = site.settle(Duration::from_secs(5)).await?;
        site.note(&state);
        let has_all = |member| state.missing.get(&member).is_some_and(|it| it.is_empty());
        Ok(Outcome {
            has_recovered: state.service == Service::Whole,
            has_lost_writes: (0..MEMBERS).any(|member| member != victim && !has_all(member)),
            gave_wrong_answer: was_wrong.load(Ordering::Relaxed)
                || matches!(state.service, Service::Lossy | Service::Split),
        })
    }
}

/// Writes and reads through `member` until the process exits.
async fn work(clients: Clients, member: usize, was_wrong: Arc<AtomicBool>) {
    loop {
        let prefix = rand::random_range(0..10).to_string();
        if let Ok(view) = clients.read(member, &prefix).await
            && !view.missing.is_empty()
        {
            println!("a read from {} lacks {:?}", name(member), view.missing);
            was_wrong.store(true, Ordering::Relaxed);
        }
        let _ = clients.write(member, "the load").await;
        sleep(Duration::from_millis(400)).await;
    }
}

/// Damages a random sector that holds data. For [`Damage::Stale`], it is one that has changed since
/// the machine's snapshot.
fn damage_sector(machine: &Machine<'_>, damage: Damage, part: Part) -> Result<()> {
    let data = machine.data();
    let path = main_file(&data, part).context("the file to damage does not exist")?;
    let relative = path.strip_prefix(&data)?;
    let now = fs::read(&path)?;
    let old = match damage {
        Damage::Stale => fs::read(machine.snapshot().join(relative))?,
        _ => Vec::new(),
    };
    let before =
        |sector: usize| old.get(sector * SECTOR..(sector + 1) * SECTOR).unwrap_or(&[0; SECTOR]);
    let sectors = now.chunks(SECTOR).enumerate();
    let changed: Vec<_> = sectors.filter(|(at, now)| **now != before(*at)[..now.len()]).collect();
    let (sector, _) = *changed.choose(&mut rand::rng()).context("no sector has changed")?;
    println!("damaging sector {sector} of {}", relative.display());
    let file = File::options().write(true).open(&path)?;
    let offset = u64::try_from(sector * SECTOR)?;
    match damage {
        Damage::Zeroed | Damage::Stale => file.write_all_at(before(sector), offset)?,
        Damage::Garbled => file.write_all_at(&rand::random::<[u8; SECTOR]>(), offset)?,
        Damage::Truncated => file.set_len(offset)?,
        Damage::Unreadable => make_unreadable(&data, relative, sector)?,
    }
    Ok(())
}

/// Makes reads of one sector of `file` fail with EIO. We copy `data` to a new file system in which
/// that sector is the last block, mount it in the same place, and shrink the device by one block.
fn make_unreadable(data: &Path, file: &Path, sector: usize) -> Result<()> {
    const IMAGE: &str = "/run/unreadable.img";
    const LAST: usize = (1 << 30) / SECTOR - 1;
    let path = data.join(file);
    let data = data.display();
    let file = file.display();
    // Like the real volume, the copy must be a mounted folder, or the member would seem misplaced.
    const ROOT: &str = "/run/unreadable";
    fs::create_dir(ROOT)?;
    hosts::run(&format!("cp -a {data} {ROOT}/volume"))?;
    hosts::run(&format!("mkfs.ext4 -q -b {SECTOR} -d {ROOT} {IMAGE} {}", LAST + 1))?;
    for request in [format!("setb {LAST}"), format!("bmap /volume/{file} {sector} {LAST}")] {
        harness::run(Command::new("debugfs").args(["-w", "-R", &request, IMAGE]))?;
    }
    // Exit code 1 means that e2fsck has corrected the block counts.
    let checked = Command::new("e2fsck").args(["-fy", IMAGE]).output()?;
    ensure!(matches!(checked.status.code(), Some(0 | 1)), "e2fsck: {checked:?}");
    hosts::run(&format!("flock /dev/loop-control mount -o loop,noinit_itable {IMAGE} {ROOT}"))?;
    hosts::run(&format!("mount --bind {ROOT}/volume {data}"))?;
    File::options().write(true).open(IMAGE)?.set_len(u64::try_from(LAST * SECTOR)?)?;
    let device = Command::new("findmnt").args(["-no", "SOURCE", ROOT]).output()?;
    hosts::run(&format!("losetup --set-capacity {}", String::from_utf8(device.stdout)?.trim()))?;
    ensure!(fs::read(path).is_err(), "the file is still readable");
    Ok(())
}
