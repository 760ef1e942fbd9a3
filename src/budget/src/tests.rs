//! Tests of the rules, with 48 MiB for clients, of which requests get 24 MiB.

use std::future::Future;
use std::task::{Context, Waker};

use futures_util::FutureExt as _;
use mainstay_runtime::tokio::{Settings, Tokio};
use proptest::prelude::*;

use super::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const CALL: RequestKind = RequestKind { is_long_lived: false, is_vital: false };
const STREAM: RequestKind = RequestKind { is_long_lived: true, is_vital: false };

fn run<F: Future>(test: impl FnOnce(Runtime, Budget) -> F) {
    let main = |runtime: Runtime| test(runtime.clone(), Budget::new(&runtime, 55 * MIB, 0));
    Tokio::start(Settings::default(), main).expect("a runtime");
}

fn is_shed(claim: &Claim) -> bool {
    claim.poll_shed(&mut Context::from_waker(Waker::noop())).is_ready()
}

/// Opens a connection with one request that has these bytes.
fn using(budget: &Budget, identity: &str, bytes: usize) -> Charge {
    budget.account(Pool::Clients, identity).claim().charge(bytes)
}

/// Opens streams of 32 KiB on new connections until one is rejected.
fn fill(budget: &Budget, identity: impl Fn(usize) -> String) -> Vec<Claim> {
    let open = |n| budget.account(Pool::Clients, &identity(n)).admit(30 * KIB, STREAM).ok();
    (0..10_000).map_while(open).collect()
}

fn review_at(budget: &Budget, seconds: u64) {
    budget.ledger().review(Pool::Clients, Instant(Duration::from_secs(seconds)));
}

#[test]
fn the_default_follows_the_cgroup_or_the_machine() {
    let default = |machine: usize, limit: Option<usize>| {
        Budget::default_bytes(Memory { machine: machine * MIB, limit: limit.map(|it| it * MIB) })
            / MIB
    };
    assert_eq!([256, 40, 4096].map(|limit| default(65_536, Some(limit))), [192, 32, 3072]);
    assert_eq!([1024, 4096, 65_536].map(|machine| default(machine, None)), [512, 1536, 10_922]);
}

#[test]
fn the_demand_includes_what_was_freed_again() {
    run(|_, budget| async move {
        let claim = budget.account(Pool::Clients, "a").claim();
        let _earlier = claim.charge(MIB);
        budget.take_demand();
        (0..3).for_each(|_| drop(claim.charge(MIB)));
        [MIB, 0].into_iter().for_each(|bytes| budget.report(Pool::Log, bytes));
        assert_eq!(budget.take_demand(), Demand { peak: 2 * MIB, charged: 4 * MIB });
        assert_eq!(budget.take_demand(), Demand::default());
    });
}

#[test]
fn one_client_too_many_harms_nobody() {
    for identities in [1, 3, 10_000] {
        run(|_, budget| async move {
            let served = fill(&budget, |n| (n % identities).to_string());
            assert_eq!(served.len(), 40 * 32 + 4);
            assert!(served[0].charge(0).try_cover(2 * MIB), "there is room for a list");
            let renewal = RequestKind { is_vital: true, ..STREAM };
            assert!(budget.account(Pool::Clients, "0").admit(KIB, renewal).is_ok());
            assert!(!served.iter().any(is_shed) && budget.cache_bytes() <= 2 * MIB);
            budget.tick();
            assert!(budget.has_rejected_recently());
            drop(served);
            assert_eq!((budget.used(Pool::Clients), budget.cache_bytes()), (0, 55 * MIB / 12));
        });
    }
}

#[test]
fn a_hoarder_gives_way_only_when_the_margin_is_used_up() {
    run(|_, budget| async move {
        let mut hoard = fill(&budget, |_| "hoarder".into());
        let other = budget.account(Pool::Clients, "other");
        let mut streams = Vec::new();
        while let Ok(stream) = other.admit(30 * KIB, STREAM) {
            streams.push(stream);
            assert!(streams.len() > 24 || !hoard.iter().any(is_shed));
            hoard.retain(|claim| !is_shed(claim));
        }
        assert!(streams.len() > 200 && hoard.len() > 400, "{}, {}", streams.len(), hoard.len());
        assert!(fill(&budget, |_| "hoarder".into()).is_empty() && !streams.iter().any(is_shed));
    });
}

#[test]
fn new_connections_borrow_free_memory_and_give_it_back() {
    run(|_, budget| async move {
        let connect = |_| budget.account(Pool::Unauthenticated, "a").connect(30 * KIB);
        let mut new: Vec<_> = (0..600).map(connect).collect();
        assert!(!new.iter().any(is_shed));
        new[0].transfer(&budget.account(Pool::Clients, "a"));
        new[1].note_progress();
        let _known = fill(&budget, |_| "b".into());
        assert_eq!([0, 1, 2, 599].map(|n| is_shed(&new[n])), [false, false, true, false]);
        new.retain(|claim| !is_shed(claim));
        assert!(budget.used(Pool::Unauthenticated) + budget.used(Pool::Clients) <= 48 * MIB);
    });
}

#[test]
fn a_burst_that_needs_memory_in_steps_is_served_without_a_rejection() {
    for identities in [1, 1000] {
        run(|_, budget| async move {
            let request = async |n: usize| {
                let account = budget.account(Pool::Clients, &(n % identities).to_string());
                let claim = account.admit(8 * KIB, CALL)?;
                for _ in 0..4 {
                    mainstay_runtime::yield_now().await;
                    claim.reserve(512 * KIB).await?.keep();
                }
                Ok::<_, Shortage>(())
            };
            futures_util::future::try_join_all((0..1000).map(request)).await.expect("served");
            assert_eq!(budget.usage(Pool::Clients).rejections, 0);
        });
    }
}

#[test]
fn the_shares_of_a_growing_burst_leave_room() {
    for identities in [1, 200] {
        run(|_, budget| async move {
            let take_all = |n: usize| {
                let mut charge = using(&budget, &(n % identities).to_string(), 0);
                while charge.bytes() < MIB && charge.try_cover(charge.bytes() + 64 * KIB) {}
                charge
            };
            let _all = Vec::from_iter((0..200).map(take_all));
            assert!(budget.used(Pool::Clients) < 21 * MIB);
        });
    }
}

#[test]
fn more_connections_buy_nothing() {
    run(|_, budget| async move {
        let mut modest = using(&budget, "modest", 2 * MIB);
        let mut greedy = Vec::new();
        for _ in 0..1000 {
            greedy.push(using(&budget, "greedy", 100 * KIB));
            greedy.retain(|it| !is_shed(it.claim()));
        }
        assert!(greedy.len() > 150 && budget.used(Pool::Clients) <= 25 * MIB);
        let further = budget.account(Pool::Clients, "greedy").admit(MIB, CALL);
        assert!(further.is_err() && !greedy[0].try_cover(200 * KIB));
        assert!(!is_shed(modest.claim()) && using(&budget, "light", 0).try_cover(400 * KIB));
        let mut waiting = Box::pin(modest.cover(3 * MIB));
        assert!((&mut waiting).now_or_never().is_none());
        review_at(&budget, 1);
        greedy.retain(|it| !is_shed(it.claim()));
        assert_eq!(waiting.now_or_never(), Some(Ok(())), "it is within its share");
    });
}

#[test]
fn a_light_connection_survives_a_heavy_one_of_the_same_identity() {
    run(|_, budget| async move {
        let light = using(&budget, "a", 2 * MIB);
        let heavy = budget.account(Pool::Clients, "a");
        let charge = |_| Some(heavy.claim().charge(MIB)).filter(|it| !is_shed(it.claim()));
        // The earlier victims never free their memory.
        let _flood: Vec<_> = (0..100).filter_map(charge).collect();
        assert!(budget.used(Pool::Clients) <= 28 * MIB && !is_shed(light.claim()));
    });
}

#[test]
fn a_waiter_displaces_a_stalled_request_but_no_slow_one_and_no_idle_stream() {
    run(|_, budget| async move {
        let idle = budget.account(Pool::Clients, "a").admit(KIB, STREAM).expect("room");
        let [slow, stalled, next] = [5, 6, 0].map(|size| using(&budget, "a", size * MIB));
        let mut waiting = Box::pin(next.claim().reserve(5 * MIB));
        for second in 0..=5 {
            assert!((&mut waiting).now_or_never().is_none() && !is_shed(stalled.claim()));
            slow.claim().note_progress();
            review_at(&budget, second);
        }
        assert_eq!([&idle, slow.claim(), stalled.claim()].map(is_shed), [false, false, true]);
        drop(stalled);
        assert!(waiting.await.is_ok());
        assert!(matches!(next.claim().reserve(20 * MIB).await, Err(Shortage::TooLarge { .. })));
    });
}

#[test]
fn requests_that_all_wait_do_not_block_each_other() {
    run(|_, budget| async move {
        let request = |held: Charge| async move {
            tokio::select! {
                biased;
                () = held.claim().shed() => false,
                more = held.claim().reserve(2 * MIB) => more.is_ok(),
            }
        };
        let all: Vec<_> = (0..23).map(|_| using(&budget, "a", MIB)).collect();
        let served = futures_util::future::join_all(all.into_iter().map(request)).await;
        assert_eq!(served.iter().filter(|it| **it).count(), 22);
    });
}

#[test]
fn clients_get_less_only_while_the_process_really_lacks_memory() {
    run(|_, budget| async move {
        let served = fill(&budget, |_| "a".into());
        budget.ledger().fit(-(10 << 20));
        assert!(served[0].charge(0).try_cover(2 * MIB) && !served.iter().any(is_shed));
        let most = served.len();
        drop(served);
        assert!(fill(&budget, |_| "a".into()).len() < most * 2 / 3);
        budget.ledger().fit(100 << 20);
        assert_eq!(fill(&budget, |_| "a".into()).len(), most);
    });
}

#[test]
fn higher_limits_never_lower_a_ceiling() {
    run(|runtime, _| async move {
        let ceilings = |(bytes, request): (usize, usize)| {
            let budget = Budget::new(&runtime, bytes * MIB, request * MIB);
            let request = budget.request_bytes_max();
            let tables = budget.limit(Pool::Tables);
            [request, tables, fill(&budget, |_| "a".into()).len()]
        };
        let all = [(32, 1), (32, 50), (64, 50), (256, 50)].map(ceilings);
        assert!((0..3).all(|kind| all.is_sorted_by_key(|it| it[kind])), "{all:?}");
    });
}

proptest! {
    #[test]
    fn the_invariants_hold_and_everything_is_given_back(
        steps in proptest::collection::vec((0..11_u8, any::<usize>(), 8..24_u32), 1..300),
    ) {
        run(|_, budget| async move { take_steps(&budget, steps) });
    }
}

/// A short case of the property above, which its fixed seed does not draw. Requests wait in both
/// pools, and the last step transfers an unauthenticated one to a known client.
#[test]
fn after_a_transfer_no_request_waits_although_it_fits() {
    let steps = vec![
        (0, 6, 19),
        (4, 12, 22),
        (0, 15, 22),
        (4, 23, 20),
        (0, 1, 19),
        (0, 10, 21),
        (4, 8, 20),
        (0, 21, 21),
        (4, 20, 23),
        (4, 25, 21),
        (6, 10, 23),
    ];
    run(|_, budget| async move { take_steps(&budget, steps) });
}

/// Each step has an action, a random number that chooses its object, and the logarithm of a size.
fn take_steps(budget: &Budget, steps: Vec<(u8, usize, u32)>) {
    let pool = |n| if n < 6 { Pool::Clients } else { Pool::Unauthenticated };
    let accounts = Vec::from_iter((0..8).map(|n| budget.account(pool(n), &(n % 3).to_string())));
    let mut claims = Vec::new();
    let mut kept = Vec::<Box<dyn std::any::Any>>::new();
    for (second, (action, n, size)) in (0..).zip(steps) {
        let account = &accounts[n % 8];
        let bytes = 1 << size;
        let claim: Claim = claims.get(n / 8 % claims.len().max(1)).cloned().unwrap_or_default();
        let before = budget.usage(Pool::Clients);
        // A waiting reservation counts, because this step can shrink the room below its size.
        let demand = before.used + budget.used(Pool::Tables) + awaited_bytes(budget) + bytes;
        match action {
            0 => claims.extend(account.admit(bytes, CALL)),
            1 => claims.extend(account.admit(bytes, STREAM)),
            2 => kept.push(Box::new(claim.hold(bytes))),
            3 => kept.push(Box::new(claim.charge(bytes))),
            4 | 5 => {
                let mut waiting = Box::pin(async move { claim.reserve(bytes).await });
                let result = (&mut waiting).now_or_never();
                kept.push(Box::new((result, waiting)));
            }
            6 => claim.transfer(&accounts[n % 6]),
            7 => budget.report(Pool::Tables, bytes),
            8 => review_at(budget, second),
            9 if !claims.is_empty() => drop(claims.swap_remove(n % claims.len())),
            _ if !kept.is_empty() => drop(kept.swap_remove(n % kept.len())),
            _ => {}
        }
        budget.check();
        let has_rejected = budget.usage(Pool::Clients).rejections > before.rejections;
        assert!(!has_rejected || action > 5 || demand > 17 * MIB, "memory is free");
    }
    drop((claims, kept, accounts));
    assert_eq!(Pool::SHARED.map(|pool| budget.used(pool)), [0; 3]);
    assert_eq!(budget.ledger().identities.iter().count(), 0);
}

/// Returns the total size of the reservations that are in a queue.
fn awaited_bytes(budget: &Budget) -> usize {
    let ledger = budget.ledger();
    let waiters = ledger.identities.iter().flat_map(|(_, identity)| identity.queue.values());
    waiters.map(|it| it.bytes).sum()
}
