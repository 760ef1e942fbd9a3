//! The network between the hosts. Each host has a TUN device, and threads of this process carry the
//! IP packets between them.
//!
//! So one mechanism cuts, delays and loses packets in each direction, and it needs neither a packet
//! filter nor netem in the kernel. TCP is the kernel's own. The clients have a device too, and
//! their links have no faults. So they reach both sides of a partition.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::run;

/// The faults of one direction between two hosts.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    /// The probability that a packet is lost.
    pub loss: f64,
    /// The mean delay. Each packet has its own delay, so packets overtake each other.
    pub delay: Duration,
}

impl Link {
    /// A link that loses every packet.
    pub(crate) const CUT: Self = Self { loss: 1.0, delay: Duration::ZERO };
}

/// A handle to the network. Its threads run until the process ends.
#[derive(Clone)]
pub(crate) struct Network {
    /// The device of each host, and then that of the clients.
    devices: Arc<[File]>,
    faulty: Arc<Mutex<BTreeMap<(usize, usize), Link>>>,
    disturbed: Arc<AtomicU64>,
}

/// Returns the address of a host.
pub(crate) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(host + 1).expect("there are few hosts"))
}

impl Network {
    pub(super) fn create(hosts: usize) -> Result<Self> {
        let mut devices = Vec::new();
        for host in 0..=hosts {
            devices.push(open_device(&format!("tun{host}")).context("/dev/net/tun")?);
            let mut ip = "ip".to_owned();
            if host < hosts {
                run(&format!("ip netns add host{host}"))?;
                run(&format!("ip link set tun{host} netns host{host}"))?;
                ip = format!("nsenter --net=/run/netns/host{host} ip");
            }
            run(&format!("{ip} address add {}/24 dev tun{host}", address(host)))?;
            run(&format!("{ip} link set tun{host} mtu 9000 up"))?;
            run(&format!("{ip} link set lo up"))?;
        }
        let network =
            Self { devices: devices.into(), faulty: Arc::default(), disturbed: Arc::default() };
        for from in 0..=hosts {
            let network = network.clone();
            tokio::task::spawn_blocking(move || network.carry(from));
        }
        Ok(network)
    }

    /// Gives the faults of `link` to these directions. All other directions become healthy.
    pub(crate) fn set(&self, directions: &[(usize, usize)], link: Link) {
        *self.faulty() = directions.iter().map(|direction| (*direction, link)).collect();
    }

    /// Ends all faults.
    pub(crate) fn heal(&self) {
        self.faulty().clear();
    }

    /// Returns how many packets were dropped or delayed so far.
    pub(crate) fn disturbed(&self) -> u64 {
        self.disturbed.load(Ordering::Relaxed)
    }

    fn faulty(&self) -> MutexGuard<'_, BTreeMap<(usize, usize), Link>> {
        self.faulty.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries the packets that one host sends.
    fn carry(&self, from: usize) {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length) = (&self.devices[from]).read(&mut buffer) {
            let packet = &buffer[..length];
            let is_for = |host: &usize| packet.get(16..20) == Some(&address(*host).octets());
            let Some(to) = (0..self.devices.len()).find(is_for) else { continue };
            let link = self.faulty().get(&(from, to)).copied().unwrap_or_default();
            let lost = rand::random_bool(link.loss);
            if !lost && link.delay.is_zero() {
                self.deliver(to, packet);
                continue;
            }
            self.disturbed.fetch_add(1, Ordering::Relaxed);
            if !lost {
                let (network, packet) = (self.clone(), packet.to_vec());
                tokio::spawn(async move {
                    tokio::time::sleep(link.delay.mul_f64(rand::random_range(0.5..1.5))).await;
                    network.deliver(to, &packet);
                });
            }
        }
    }

    fn deliver(&self, to: usize, packet: &[u8]) {
        // If the kernel rejects the packet, TCP sends it again.
        let _ = (&self.devices[to]).write(packet);
    }
}

/// Creates a device that exists until its file is closed.
fn open_device(name: &str) -> Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    // An `ifreq` consists of the name and the flags.
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = i16::try_from(libc::IFF_TUN | libc::IFF_NO_PI)?;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the descriptor is open, and the buffer has the size that the call reads and writes.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    ensure!(result == 0, "{}", std::io::Error::last_os_error());
    Ok(file)
}
