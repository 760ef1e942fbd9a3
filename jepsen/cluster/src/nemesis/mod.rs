//! Injects faults. In each *episode* we inject one fault, heal it and wait for the cluster to
//! recover.
//!
//! After each episode, every member must serve a linearizable read and the cluster must accept
//! writes. A member may exit on its own only if its disk is full, or while it joins or leaves the
//! cluster.

mod operator;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::client::Client;
use super::fault::{Abilities, Fault};
use super::hosts::{Clock, Hosts, Link};
use super::load::eventually;
use super::members::{Members, name};
use super::outcome::Broken;

pub(crate) struct Nemesis<'a> {
    members: &'a mut Members,
    abilities: Abilities,
    /// The binary under test. With `--upgrade-from`, the members start on an older one.
    server: &'a Path,
    /// Sends the compactions, so that they appear in the history.
    client: Client,
    random: StdRng,
    /// The places whose disks are full in this episode.
    full: Vec<usize>,
}

impl<'a> Nemesis<'a> {
    pub(crate) fn new(
        members: &'a mut Members,
        abilities: Abilities,
        server: &'a Path,
        client: Client,
        seed: u64,
    ) -> Self {
        Self {
            members,
            abilities,
            server,
            client,
            random: StdRng::seed_from_u64(seed),
            full: Vec::new(),
        }
    }

    pub(crate) async fn episode(&mut self, fault: Fault) -> Result<()> {
        let places = self.victims(fault).await;
        self.inject(fault, &places).await?;
        // Usually long enough for an election to happen and for leases to expire.
        self.sleep(2_500..5_000).await;
        self.heal().await?;
        self.recover().await?;
        self.sleep(300..1_200).await;
        self.check_processes()
    }

    /// Returns the members in random order, with the victim first.
    async fn victims(&mut self, fault: Fault) -> Vec<usize> {
        let mut places = self.members.places();
        places.shuffle(&mut self.random);
        if self.random.random() || fault == Fault::IsolateLeader {
            let leader = self.members.leader().await;
            places.sort_by_key(|place| Some(*place) != leader);
        }
        places
    }

    async fn inject(&mut self, fault: Fault, places: &[usize]) -> Result<()> {
        use Fault::*;
        let names: Vec<_> = places.iter().copied().map(name).collect();
        println!("{:.3?}: {fault}, in the order {}", self.client.recorder.now(), names.join(" "));
        let victim = places[0];
        match fault {
            None => {}
            Halves | Ring | Bridge | OneWay | IsolateLeader | Delay | Loss => {
                self.set_links(fault, places)
            }
            Flapping => {
                for _ in 0..4 {
                    self.set_links(Halves, places);
                    self.sleep(200..1_600).await;
                    self.hosts().network.heal();
                    self.sleep(100..600).await;
                }
            }
            Kill => self.kill(&[victim])?,
            KillAll => {
                self.kill(places)?;
                self.start(places)?;
            }
            Pause => self.signal(&[victim], libc::SIGSTOP),
            ClockJump => {
                for place in places {
                    let seconds = 1_i64 << self.random.random_range(1..=20);
                    let seconds = if self.random.random() { seconds } else { -seconds };
                    self.hosts().clocks[*place].set_offset(seconds)?;
                }
            }
            ClockDrift => {
                for place in places {
                    let speed =
                        self.random.random_range(100 - Clock::DRIFT_MAX..=100 + Clock::DRIFT_MAX);
                    self.hosts().clocks[*place].speed = Some(speed);
                    self.restart_gracefully(*place).await?;
                }
            }
            DiskFull => {
                self.full = if self.random.random() { places.to_vec() } else { vec![victim] };
                self.full.clone().iter().try_for_each(|place| self.hosts().disks[*place].fill())?;
            }
            DiskSlow => self.hosts().disks[victim].slow_down()?,
            DiskHang => self.hosts().disks[victim].hang()?,
            PowerLoss => {
                self.cut_power(places)?;
                self.start(places)?;
            }
            HangThenPowerLoss => {
                // If one of these members acknowledges an entry before its fsync, the power cut
                // loses that entry, and the majority elects a leader that lacks it.
                let majority = &places[(places.len() - 1) / 2..];
                majority.iter().try_for_each(|place| self.hosts().disks[*place].hang())?;
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.cut_power(places)?;
                self.start(majority)?;
            }
            MemberMove => self.move_member(victim).await?,
            MemberReplace => self.replace_member(victim).await?,
            ReadReplica => self.use_read_replica(places).await?,
            Compact => self.compact().await,
            Defragment => self.defragment(places).await?,
            Certificates => self.rotate_certificates(places).await?,
            Upgrade => {
                // Include the vacant place, so that members that join later run the new version.
                self.members.plans.iter_mut().for_each(|plan| plan.binary = self.server.to_owned());
                for place in places {
                    self.restart_gracefully(*place).await?;
                    self.sleep(500..1_500).await;
                }
            }
            Together => {
                // Disk faults come last, because a member blocked on a frozen disk can't be killed.
                let second = [Kill, KillAll, PowerLoss, ClockJump, Compact];
                for kinds in [&Fault::LINKS[..], &second, &[Pause, DiskSlow, DiskHang, DiskFull]] {
                    let kinds: Vec<_> = kinds.iter().filter(|it| it.fits(self.abilities)).collect();
                    let fault = **kinds.choose(&mut self.random).expect("some kinds always fit");
                    let places = self.victims(fault).await;
                    Box::pin(self.inject(fault, &places)).await?;
                    self.sleep(0..1_500).await;
                }
            }
        }
        Ok(())
    }

    fn set_links(&mut self, fault: Fault, places: &[usize]) {
        let mut directions = fault.directions(places);
        if self.random.random() {
            directions.iter_mut().for_each(|(from, to)| std::mem::swap(from, to));
        }
        let link = match fault {
            Fault::Delay => {
                Link { loss: 0.0, delay: Duration::from_millis(self.random.random_range(20..200)) }
            }
            Fault::Loss => {
                Link { loss: self.random.random_range(0.05..0.25), delay: Duration::ZERO }
            }
            _ => Link::CUT,
        };
        self.hosts().network.set(&directions, link);
    }

    fn cut_power(&mut self, places: &[usize]) -> Result<()> {
        self.check_processes()?;
        self.signal(places, libc::SIGKILL);
        places.iter().try_for_each(|place| self.hosts().disks[*place].power_off())?;
        for place in places {
            self.members.kill(*place);
            self.hosts().disks[*place].power_on()?;
        }
        Ok(())
    }

    async fn heal(&mut self) -> Result<()> {
        println!("{:.3?}: repair", self.client.recorder.now());
        let places = self.members.places();
        self.signal(&places, libc::SIGCONT);
        let Some(hosts) = &mut self.members.hosts else { return Ok(()) };
        hosts.network.heal();
        for place in places {
            self.hosts().disks[place].heal()?;
            self.hosts().clocks[place].set_offset(0)?;
            if self.hosts().clocks[place].speed.take().is_some() {
                self.restart_gracefully(place).await?;
            }
        }
        Ok(())
    }

    /// Restarts the members that are down, and waits until all of them serve reads and a write has
    /// succeeded.
    async fn recover(&mut self) -> Result<()> {
        let since = self.client.recorder.now();
        let places = self.members.places();
        let recovered = eventually(async || {
            // These errors are permanent, so wrap them in `Ok` to stop the retries.
            if let Err(error) = self.check_processes().and_then(|()| self.start(&places)) {
                return Ok(Err(error));
            }
            for place in &places {
                ensure!(
                    self.members.plans[*place].is_ready().await,
                    "{} does not serve",
                    name(*place)
                );
            }
            self.client.recorder.written_since(since).context("no write succeeds")?;
            Ok(Ok(()))
        });
        recovered.await.context(Broken("recovery"))??;
        self.full.clear();
        Ok(())
    }

    /// Fails if a member has exited on its own, unless we filled its disk.
    fn check_processes(&mut self) -> Result<()> {
        for (place, slot) in self.members.processes.iter_mut().enumerate() {
            if let Some(process) = slot.take_if(|process| !process.runs()) {
                let error = anyhow::anyhow!("{} has ended:\n{}", name(place), process.log_tail());
                if !self.full.contains(&place) {
                    return Err(error.context(Broken("member-exit")));
                }
                println!("with a full disk, {error}");
            }
        }
        Ok(())
    }

    fn kill(&mut self, places: &[usize]) -> Result<()> {
        self.check_processes()?;
        self.signal(places, libc::SIGKILL);
        places.iter().for_each(|place| self.members.kill(*place));
        Ok(())
    }

    fn start(&mut self, places: &[usize]) -> Result<()> {
        for place in places {
            if self.members.processes[*place].is_none() {
                self.members.restart(*place)?;
            }
        }
        Ok(())
    }

    fn signal(&self, places: &[usize], signal: i32) {
        let running = places.iter().flat_map(|place| &self.members.processes[*place]);
        running.for_each(|process| process.signal(signal));
    }

    fn hosts(&mut self) -> &mut Hosts {
        self.members.hosts.as_mut().expect("the fault fits the cluster")
    }

    async fn sleep(&mut self, milliseconds: Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(milliseconds))).await;
    }
}
