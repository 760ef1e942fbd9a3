//! The order of a member's status and its responses.

use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use mainstay_command::{AlarmAction, Op};
use tokio::sync::Notify;

use super::*;

/// A waker that blocks the waking thread until the sender of `resume` is dropped.
struct Breakpoint {
    reached: Notify,
    resume: Mutex<mpsc::Receiver<()>>,
}

impl Wake for Breakpoint {
    fn wake(self: Arc<Self>) {
        self.reached.notify_one();
        let _ = self.resume.lock().expect("nobody panics").recv();
    }
}

/// A CORRUPT alarm wakes the receivers of the status. One of them stops the driver there, so no
/// response can follow.
#[test]
fn the_status_is_published_before_the_responses_leave() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let local = server.local().clone();
        let (resume, resumed) = mpsc::channel();
        let breakpoint = Arc::new(Breakpoint { reached: Notify::new(), resume: resumed.into() });
        let waker = Waker::from(breakpoint.clone());
        let mut status = local.watch_status();
        drop(status.borrow_and_update());
        let mut changed = pin!(status.changed());
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

        let corrupt = pb::AlarmType::Corrupt.into();
        let alarm =
            Op::Alarm { action: AlarmAction::Activate, member: local.id().0, alarm: corrupt };
        let mut response = pin!(local.propose(alarm));
        let stopped = async {
            breakpoint.reached.notified().await;
            // A response that has already left needs a moment to arrive.
            rt.sleep(Duration::from_millis(100)).await;
        };
        tokio::select! {
            biased;
            early = &mut response => panic!("{early:?} left before the status was published"),
            () = stopped => drop(resume),
        }
        response.await.expect("the alarm is on");
        assert!(local.status().is_corrupt);
        server.stop().await;
    });
}
