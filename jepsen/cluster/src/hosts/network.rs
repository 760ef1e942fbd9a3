//! The network between the hosts. Each host has a TUN device, and threads of this process forward
//! IP packets between the devices.
//!
//! This lets us partition, delay and drop packets per direction without needing netfilter or netem,
//! while still using the kernel's real TCP stack. The clients have their own device, whose links
//! are never faulty, so they can reach both sides of a partition.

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

/// The faults on a directed link between two hosts.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    /// The probability that a packet is lost.
    pub loss: f64,
    /// The mean delay. Each packet draws its own, so packets get reordered.
    pub delay: Duration,
}

impl Link {
    /// A link that loses every packet.
    pub(crate) const CUT: Self = Self { loss: 1.0, delay: Duration::ZERO };
}

/// A handle to the network. The forwarding threads run until the process exits.
#[derive(Clone)]
pub(crate) struct Network {
    /// One device per host, followed by the clients' device.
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
            tokio::task::spawn_blocking(move || network.forward(from));
        }
        Ok(network)
    }

    /// Applies `link` to each `(from, to)` in `directions`, and heals all other links.
    pub(crate) fn set(&self, directions: &[(usize, usize)], link: Link) {
        *self.faulty() = directions.iter().map(|direction| (*direction, link)).collect();
    }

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

    /// Forwards the packets sent by host `from`. Blocks until reading its device fails.
    fn forward(&self, from: usize) {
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
        // A failed write is just another lost packet, which TCP will retransmit.
        let _ = (&self.devices[to]).write(packet);
    }
}

/// Creates a device that exists until its file is closed.
fn open_device(name: &str) -> Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    // Build a `struct ifreq` by hand: the interface name, followed by the flags.
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = i16::try_from(libc::IFF_TUN | libc::IFF_NO_PI)?;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the descriptor is open, and the buffer has the size that the call reads and writes.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    ensure!(result == 0, "{}", std::io::Error::last_os_error());
    Ok(file)
}
