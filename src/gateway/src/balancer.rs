//! Distributes TCP connections over the members of a cluster.
//!
//! A new connection goes to a reachable member with the best SRV priority. Members with a weight
//! get connections in proportion to it, and the others are chosen round-robin. A member that
//! refuses a connection gets no others until it accepts one again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_runtime::{Address, Executor, Listener, Runtime, Service, Stream, timeout};
use tracing::{info, warn};

use super::announce;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// If some members have a positive SRV weight, those with weight 0 together get one in this many
/// connections.
const UNWEIGHTED_SHARE: u64 = 100;

/// A member of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Remote {
    pub(super) service: Service,
    pub(super) address: Address,
    works: bool,
}

impl Remote {
    pub(super) fn new(service: Service) -> Self {
        let address = Address::tcp(service.host.clone(), service.port);
        Self { service, address, works: true }
    }
}

/// The members, and the round-robin position among them.
pub(super) struct Balancer {
    remotes: Vec<Remote>,
    round_robin: usize,
}

impl Balancer {
    pub(super) fn new(remotes: Vec<Remote>) -> Self {
        Self { remotes, round_robin: 0 }
    }

    /// Returns the index of the member for the next connection, or `None` if none is reachable.
    /// Only reachable members with the best (lowest) SRV priority are considered. Those with a
    /// weight are drawn at random in proportion to it, and those without are chosen round-robin.
    fn pick(&mut self, random: impl Fn() -> u64) -> Option<usize> {
        let working = || (0..self.remotes.len()).filter(|i| self.remotes[*i].works);
        let best = working().map(|i| self.remotes[i].service.priority).min()?;
        let weight = |i: usize| u64::from(self.remotes[i].service.weight);
        let (weighted, unweighted): (Vec<usize>, Vec<usize>) = working()
            .filter(|i| self.remotes[*i].service.priority == best)
            .partition(|i| weight(*i) > 0);

        let all: u64 = weighted.iter().map(|i| weight(*i)).sum();
        if all > 0 && (unweighted.is_empty() || !random().is_multiple_of(UNWEIGHTED_SHARE)) {
            let mut left = random() % all;
            for index in weighted {
                if left < weight(index) {
                    return Some(index);
                }
                left -= weight(index);
            }
            unreachable!("the draw is below the sum of the weights");
        }
        self.round_robin = self.round_robin.wrapping_add(1);
        Some(unweighted[self.round_robin % unweighted.len()])
    }
}

fn lock(balancer: &Mutex<Balancer>) -> MutexGuard<'_, Balancer> {
    balancer.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Accepts connections for ever.
pub(super) async fn run(
    runtime: &Runtime,
    mut listener: Box<dyn Listener>,
    balancer: Balancer,
    retry_delay: Duration,
) -> u8 {
    announce(&balancer.remotes);
    let balancer = Arc::new(Mutex::new(balancer));
    let retries = retry(runtime.clone(), balancer.clone(), retry_delay);
    drop(runtime.spawn(Executor::Serve, "retries", retries));
    loop {
        match listener.accept().await {
            Ok(client) => {
                let task = serve(runtime.clone(), balancer.clone(), client, retry_delay);
                drop(runtime.spawn(Executor::Serve, "connection", task));
            }
            Err(error) => {
                warn!(%error, "accepting a connection failed");
                runtime.sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Passes a connection on to the first member that accepts it.
async fn serve(
    runtime: Runtime,
    balancer: Arc<Mutex<Balancer>>,
    mut client: Box<dyn Stream>,
    retry_delay: Duration,
) {
    loop {
        let picked = {
            let mut balancer = lock(&balancer);
            let picked = balancer.pick(|| runtime.random_u64());
            picked.map(|i| (i, balancer.remotes[i].address.clone()))
        };
        // If no member is reachable, close the client's connection.
        let Some((i, address)) = picked else { return };
        match connect(&runtime, &address).await {
            Ok(mut member) => {
                // An error only means that one side has closed the connection early.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut member).await;
                return;
            }
            Err(error) => {
                lock(&balancer).remotes[i].works = false;
                warn!(%address, interval = ?retry_delay, error, "deactivated endpoint");
            }
        }
    }
}

async fn connect(runtime: &Runtime, address: &Address) -> Result<Box<dyn Stream>, String> {
    let connected = timeout(runtime, CONNECT_TIMEOUT, runtime.connect(address)).await;
    connected.map_err(|late| late.to_string())?.map_err(|error| error.to_string())
}

/// Periodically probes the deactivated members, and reactivates those that accept a connection.
async fn retry(runtime: Runtime, balancer: Arc<Mutex<Balancer>>, delay: Duration) {
    // As in etcd, a delay of zero means five minutes.
    let delay = if delay.is_zero() { Duration::from_secs(300) } else { delay };
    loop {
        runtime.sleep(delay).await;
        let remotes = lock(&balancer).remotes.clone();
        for (i, remote) in remotes.iter().enumerate().filter(|(_, remote)| !remote.works) {
            let address = &remote.address;
            match connect(&runtime, address).await {
                Ok(_) => {
                    lock(&balancer).remotes[i].works = true;
                    info!(%address, "activated");
                }
                Err(error) => {
                    let message =
                        "failed to activate endpoint (stay inactive for another interval)";
                    warn!(%address, interval = ?delay, error, "{message}");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns how many of a thousand connections each member gets.
    fn shares(members: &[(u16, u16)], broken: &[usize]) -> Vec<usize> {
        let remote = |(priority, weight): &(u16, u16)| {
            let priority = *priority;
            let weight = *weight;
            Remote::new(Service { priority, weight, host: "h".to_owned(), port: 1 })
        };
        let mut balancer = Balancer::new(members.iter().map(remote).collect());
        broken.iter().for_each(|i| balancer.remotes[*i].works = false);
        let mut shares = vec![0; members.len()];
        let random = Cell::new(1_u64);
        for _ in 0..1000 {
            let picked = balancer.pick(|| {
                let next = random.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                random.set(next);
                next >> 33
            });
            if let Some(i) = picked {
                shares[i] += 1;
            }
        }
        shares
    }

    #[test]
    fn members_without_a_weight_are_chosen_round_robin() {
        assert_eq!(shares(&[(0, 0); 4], &[]), [250; 4]);
        assert_eq!(shares(&[(0, 0); 3], &[1]), [500, 0, 500]);
        assert_eq!(shares(&[(0, 0); 2], &[0, 1]), [0, 0]);
    }

    #[test]
    fn priority_and_weight_decide() {
        assert_eq!(shares(&[(1, 0), (2, 0), (1, 0)], &[]), [500, 0, 500]);
        assert_eq!(shares(&[(1, 0), (2, 0), (1, 0)], &[0, 2]), [0, 1000, 0]);
        let [heavy, light, none] = shares(&[(0, 3), (0, 1), (0, 0)], &[])[..] else { panic!() };
        assert!((680..800).contains(&heavy) && (190..310).contains(&light), "{heavy} {light}");
        assert!((1..40).contains(&none), "{none}");
    }
}
