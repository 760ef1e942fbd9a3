//! Tests of the rules, with a pool of 10 MiB for requests.

use std::future::Future;
use std::task::{Context, Waker};
use std::time::Duration;

use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_runtime::{Memory, timeout};

use super::*;

const MIB: usize = 1 << 20;

fn run<F: Future>(test: impl FnOnce(Runtime, Budget) -> F) {
    let main = |runtime: Runtime| test(runtime.clone(), Budget::new(&runtime, 32 * MIB, 0));
    Tokio::start(Settings::default(), main).expect("a runtime");
}

fn is_shed(claim: &Claim) -> bool {
    claim.poll_shed(&mut Context::from_waker(Waker::noop())).is_ready()
}

/// Opens a connection with one request that holds these bytes.
fn holding(budget: &Budget, identity: &str, bytes: usize) -> Charge {
    budget.account(Pool::Requests, identity).claim(0).charge(bytes)
}

#[test]
fn the_default_follows_the_cgroup_or_the_machine() {
    let default = |machine: usize, limit: Option<usize>| {
        Budget::default_bytes(Memory { machine: machine * MIB, limit: limit.map(|it| it * MIB) })
            / MIB
    };
    assert_eq!([256, 40, 4096].map(|limit| default(65_536, Some(limit))), [128, 32, 2048]);
    assert_eq!([1024, 4096, 65_536].map(|machine| default(machine, None)), [512, 1024, 8192]);
}

#[test]
fn everything_is_given_back() {
    run(|_, budget| async move {
        assert_eq!(budget.bytes(), 32 * MIB);
        let mut charge = holding(&budget, "a", MIB);
        let attached = charge.split(1000).attach(vec![0; 1000].into()).slice(..1);
        charge.claim().charge(MIB).keep();
        charge.claim().transfer(&budget.account(Pool::Reserve, "b"));
        assert_eq!([Pool::Requests, Pool::Reserve].map(|pool| budget.used(pool)), [0, 2 * MIB]);
        drop(charge);
        assert_eq!(budget.usage(Pool::Reserve).identities, [("b".into(), MIB + 1000)]);
        drop(attached);
        assert_eq!(
            (budget.used(Pool::Reserve), budget.usage(Pool::Reserve).identities),
            (0, vec![])
        );
    });
}

#[test]
fn more_connections_buy_nothing() {
    run(|_, budget| async move {
        let modest = holding(&budget, "modest", 2 * MIB);
        let greedy: Vec<_> = (0..1000).map(|_| holding(&budget, "greedy", 100 << 10)).collect();
        assert!(!is_shed(modest.claim()));
        let kept: Vec<_> = greedy.into_iter().filter(|it| !is_shed(it.claim())).collect();
        assert!(
            kept.len() > 50 && budget.used(Pool::Requests) <= 10 * MIB,
            "{} are left",
            kept.len()
        );

        assert_eq!(
            budget.account(Pool::Requests, "greedy").admit(2 * MIB).err(),
            Some(Shortage::Busy)
        );
        assert!(kept[0].claim().try_reserve(100 << 10).is_none());
        assert!(modest.claim().try_reserve(400 << 10).is_some(), "it is within its share");
    });
}

#[test]
fn a_light_connection_survives_a_heavy_one_of_the_same_identity() {
    run(|_, budget| async move {
        let light = holding(&budget, "a", MIB);
        let heavy = budget.account(Pool::Requests, "a");
        let flood: Vec<_> = (0..5000).map(|_| heavy.claim(0)).collect();
        assert!(flood.iter().any(is_shed) && !is_shed(light.claim()));
        assert!(heavy.admit(0).is_err() && light.claim().try_reserve(MIB).is_some());
    });
}

#[test]
fn a_flood_of_idle_connections_displaces_only_idle_ones() {
    run(|_, budget| async move {
        let used = holding(&budget, "a", 50 << 10);
        used.claim().note_progress();
        let idle: Vec<_> = (0..1000).map(|_| holding(&budget, "a", 50 << 10)).collect();
        assert_eq!(
            [&used, &idle[0], &idle[999]].map(|it| is_shed(it.claim())),
            [false, true, false]
        );
    });
}

#[test]
fn a_request_waits_for_a_busy_neighbour_and_displaces_a_stalled_one() {
    run(|runtime, budget| async move {
        let (busy, claim) =
            (holding(&budget, "a", 4 * MIB), holding(&budget, "a", 0).claim().clone());
        let mut waiting = Box::pin(claim.reserve(4 * MIB));
        assert!(timeout(&runtime, Duration::from_millis(20), &mut waiting).await.is_err());
        drop(busy);
        let stalled = waiting.await.expect("there is room");

        let next = holding(&budget, "a", 0);
        let gives_way = async move {
            stalled.claim().shed().await;
            drop(stalled);
        };
        let (granted, ()) = tokio::join!(next.claim().reserve(4 * MIB), gives_way);
        assert!(granted.is_ok());
        assert!(matches!(next.claim().reserve(8 * MIB).await, Err(Shortage::TooLarge { .. })));
        let usage = budget.usage(Pool::Requests);
        assert_eq!((usage.waits, usage.rejections), (2, 2));
    });
}

#[test]
fn the_demand_includes_what_was_freed_again() {
    run(|_, budget| async move {
        let claim = budget.account(Pool::Requests, "a").claim(0);
        let _earlier = claim.charge(MIB);
        budget.take_demand();
        (0..3).for_each(|_| drop(claim.charge(MIB)));
        [MIB, 0].into_iter().for_each(|bytes| budget.report(Pool::Log, bytes));
        assert_eq!(budget.take_demand(), Demand { peak: 2 * MIB, charged: 4 * MIB });
        assert_eq!(budget.take_demand(), Demand::default());
    });
}

#[test]
fn large_stalled_responses_give_way_although_each_connection_is_modest() {
    run(|runtime, budget| async move {
        let unread: Vec<_> = (0..15).map(|_| holding(&budget, "a", 500 << 10)).collect();
        let next = holding(&budget, "a", 0);
        let _ = timeout(&runtime, Duration::from_millis(2500), next.claim().reserve(MIB)).await;
        assert!(unread.iter().any(|it| is_shed(it.claim())));
    });
}

#[test]
fn requests_that_all_wait_do_not_block_each_other() {
    run(|_, budget| async move {
        let account = budget.account(Pool::Requests, "a");
        let request = |held: Charge| async move {
            tokio::select! {
                biased;
                () = held.claim().shed() => false,
                more = held.claim().reserve(MIB) => more.is_ok(),
            }
        };
        let all: Vec<_> = (0..8).map(|_| account.claim(0).charge(MIB)).collect();
        let served = futures_util::future::join_all(all.into_iter().map(request)).await;
        assert_eq!(served.iter().filter(|it| **it).count(), 6);
    });
}

#[test]
fn an_idle_stream_is_not_taken_for_stalled_among_many_connections() {
    run(|runtime, budget| async move {
        let idle: Vec<_> = (0..300).map(|_| holding(&budget, "a", 20 << 10)).collect();
        let large = holding(&budget, "a", 0);
        assert!(
            timeout(&runtime, Duration::from_millis(1500), large.claim().reserve(4 * MIB))
                .await
                .is_err()
        );
        assert!(idle.iter().all(|it| !is_shed(it.claim())));
        assert!(idle[0].claim().try_reserve(20 << 10).is_some());
    });
}

#[test]
fn a_claim_that_grows_is_shed_while_earlier_victims_have_not_freed_their_memory() {
    run(|_, budget| async move {
        let account = budget.account(Pool::Requests, "a");
        let mut held = Vec::new();
        for _ in 0..100 {
            held.extend(Some(account.claim(0).charge(MIB)).filter(|it| !is_shed(it.claim())));
        }
        assert!(budget.used(Pool::Requests) < 12 * MIB, "{} claims keep their memory", held.len());
    });
}

#[test]
fn a_modest_backlog_of_small_requests_displaces_heavier_connections() {
    run(|_, budget| async move {
        let _many: Vec<_> = (0..100).map(|_| holding(&budget, "a", 0)).collect();
        let heavy: Vec<_> = (0..9).map(|_| holding(&budget, "a", MIB + (20 << 10))).collect();
        let modest = budget.account(Pool::Requests, "a");
        let backlog: Vec<_> =
            (0..45).map(|_| modest.admit(9 << 10).expect("it is modest")).collect();
        assert!(!backlog.iter().any(is_shed) && heavy.iter().any(|it| is_shed(it.claim())));
    });
}
