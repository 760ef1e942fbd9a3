//! Network partitions between members.

use super::Injection;
use crate::plan::Fault;
use crate::runtime::network::Host;

impl Injection {
    /// Partitions slot `i` from the other members: `deaf` cuts inbound links, `mute` outbound ones.
    pub(super) async fn isolate(&mut self, i: usize, deaf: bool, mute: bool) -> bool {
        let own = self.world().slots[i].host;
        let mut links = Vec::new();
        for other in self.hosts().into_iter().filter(|host| *host != own) {
            if deaf {
                links.push((other, own));
            }
            if mute {
                links.push((own, other));
            }
        }
        self.cut_for_a_while(links).await
    }

    /// Cuts each directed `(from, to)` link for `self.length`.
    pub(super) async fn cut_for_a_while(&mut self, links: Vec<(Host, Host)>) -> bool {
        for (from, to) in &links {
            self.world().network.cut(*from, *to);
        }
        self.nemesis.hold(self.length).await;
        for (from, to) in &links {
            self.world().network.heal(*from, *to);
        }
        !links.is_empty()
    }

    /// Partitions the members into two sides (`Halves`), two sides that share one member
    /// (`Bridge`), or a ring in which each member only reaches its two neighbours (`Ring`).
    pub(super) async fn partition(&mut self, fault: Fault) -> bool {
        let mut hosts = self.hosts();
        if hosts.len() < 3 {
            return false;
        }
        self.rng.shuffle(&mut hosts);
        let n = hosts.len();
        let cut_at = 1 + self.rng.index(n - 1);
        let connected = |a: usize, b: usize| match fault {
            Fault::Halves => (a < cut_at) == (b < cut_at),
            Fault::Bridge => a == 0 || b == 0 || (a <= n / 2) == (b <= n / 2),
            _ => (a + 1) % n == b || (b + 1) % n == a,
        };
        let mut links = Vec::new();
        for a in 0..n {
            for b in (0..n).filter(|b| *b != a && !connected(a, *b)) {
                links.push((hosts[a], hosts[b]));
            }
        }
        self.cut_for_a_while(links).await
    }

    /// Cuts all links one by one in random order, then heals them in another random order.
    pub(super) async fn swizzle(&mut self) -> bool {
        let hosts = self.hosts();
        let mut links: Vec<(Host, Host)> = hosts
            .iter()
            .flat_map(|a| hosts.iter().map(move |b| (*a, *b)))
            .filter(|(a, b)| a != b)
            .collect();
        if links.is_empty() {
            return false;
        }
        self.rng.shuffle(&mut links);
        let step = self.length / u32::try_from(2 * links.len()).unwrap_or(1);
        for (from, to) in links.clone() {
            self.world().network.cut(from, to);
            self.nemesis.hold(step).await;
        }
        self.rng.shuffle(&mut links);
        for (from, to) in links {
            self.world().network.heal(from, to);
            self.nemesis.hold(step).await;
        }
        true
    }
}
