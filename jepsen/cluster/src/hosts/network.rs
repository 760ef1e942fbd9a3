//! The network between the hosts. Each host has a TUN device, and threads of this process forward
//! IP packets between the devices.
//!
//! This lets us partition, delay and drop packets per direction without needing netfilter or netem,
//! while still using the kernel's real TCP stack. The clients have their own device, whose links
//! are never faulty, so they can reach both sides of a partition.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4};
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
    balancer: Arc<Mutex<Balancer>>,
}

/// Sends TCP connections to another host than the one that they dial.
#[derive(Default)]
struct Balancer {
    /// The dialled address, and the host that gets new connections to it.
    rule: Option<(SocketAddrV4, usize)>,
    /// The host that got each diverted connection, by the connection's source and destination.
    connections: BTreeMap<(SocketAddrV4, SocketAddrV4), usize>,
}

impl Balancer {
    /// Returns the host that gets `packet`, if it belongs to a diverted connection.
    fn route(&mut self, packet: &[u8]) -> Option<usize> {
        const TCP: u8 = 6;
        const SYN: u8 = 0x02;
        const ACK: u8 = 0x10;
        let ip = packet.get(..20).filter(|ip| ip[0] >> 4 == 4 && ip[9] == TCP)?;
        let tcp = packet.get(usize::from(ip[0] & 0xf) * 4..)?.get(..20)?;
        let socket = |ip: &[u8], port: &[u8]| {
            let port = u16::from_be_bytes([port[0], port[1]]);
            SocketAddrV4::new(Ipv4Addr::new(ip[0], ip[1], ip[2], ip[3]), port)
        };
        let source = socket(&ip[12..], tcp);
        let destination = socket(&ip[16..], &tcp[2..]);
        if tcp[13] & (SYN | ACK) == SYN {
            match self.rule.filter(|(dialled, _)| *dialled == destination) {
                Some((_, host)) => self.connections.insert((source, destination), host),
                None => self.connections.remove(&(source, destination)),
            };
        }
        self.connections.get(&(source, destination)).copied()
    }
}

/// Returns the address of a host.
pub(crate) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(host + 1).expect("there are few hosts"))
}

impl Network {
    pub(crate) fn create(hosts: usize) -> Result<Self> {
        let mut devices = Vec::new();
        for host in 0..=hosts {
            devices.push(open_device(&format!("tun{host}")).context("/dev/net/tun")?);
            let mut ip = "ip".to_owned();
            if host < hosts {
                run(&format!("ip netns add host{host}"))?;
                run(&format!("ip link set tun{host} netns host{host}"))?;
                ip = format!("{} ip", Self::launcher(host).join(" "));
            }
            run(&format!("{ip} address add {}/24 dev tun{host}", address(host)))?;
            run(&format!("{ip} link set tun{host} mtu 9000 up"))?;
            run(&format!("{ip} link set lo up"))?;
        }
        let network = Self {
            devices: devices.into(),
            faulty: Arc::default(),
            disturbed: Arc::default(),
            balancer: Arc::default(),
        };
        for from in 0..=hosts {
            let network = network.clone();
            tokio::task::spawn_blocking(move || network.forward(from));
        }
        Ok(network)
    }

    /// Returns the command prefix that runs a program in the network namespace of `host`.
    pub(crate) fn launcher(host: usize) -> [String; 2] {
        ["nsenter".into(), format!("--net=/run/netns/host{host}")]
    }

    /// Sends new connections to `dialled` to `host`, as a load balancer would, while open ones stay
    /// where they are. Packets are not rewritten, so `host` gets the address as its second one.
    pub(crate) fn divert(&self, dialled: SocketAddrV4, host: usize) -> Result<()> {
        self.balancer().rule = Some((dialled, host));
        run(&format!(
            "{} ip address add {}/32 dev lo",
            Self::launcher(host).join(" "),
            dialled.ip()
        ))
    }

    /// Undoes [`Self::divert`], if it is in effect.
    pub(crate) fn end_diversion(&self) -> Result<()> {
        let Some((dialled, host)) = self.balancer().rule.take() else { return Ok(()) };
        run(&format!(
            "{} ip address del {}/32 dev lo",
            Self::launcher(host).join(" "),
            dialled.ip()
        ))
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

    fn balancer(&self) -> MutexGuard<'_, Balancer> {
        self.balancer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forwards the packets sent by host `from`. Blocks until reading its device fails.
    fn forward(&self, from: usize) {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length) = (&self.devices[from]).read(&mut buffer) {
            let packet = &buffer[..length];
            let is_for = |host: &usize| packet.get(16..20) == Some(&address(*host).octets());
            let diverted = self.balancer().route(packet);
            let Some(to) = diverted.or((0..self.devices.len()).find(is_for)) else { continue };
            let link = self.faulty().get(&(from, to)).copied().unwrap_or_default();
            let lost = rand::random_bool(link.loss);
            if !lost && link.delay.is_zero() {
                self.deliver(to, packet);
                continue;
            }
            self.disturbed.fetch_add(1, Ordering::Relaxed);
            if !lost {
                let network = self.clone();
                let packet = packet.to_vec();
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
