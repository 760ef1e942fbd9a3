//! Records the changes of each revision, as seen on the first member that applies it.
//!
//! If many writes have unknown outcomes and no watcher saw them, there are too many possible orders
//! for the checker to try, and this record tells it the actual one. It is only a hint: the checker
//! must still explain each revision by a request or a lease expiry, so a wrong record can't make a
//! bad history pass.

use std::any::Any;
use std::cell::RefCell;

use checker::blob::Blob;
use checker::op::{Change, EventKind, KeyValue};
use checker::verdict::GroundTruth;
use mainstay_command::Event;
use mainstay_store::machine::Changes;
use mainstay_types::Revision;

use crate::runtime::memory::Heap;

#[derive(Default)]
struct Recorder {
    truth: GroundTruth,
    /// The events that the running entry has spilled. An empty report says that it was undone.
    spilled: Vec<Change>,
}

thread_local! {
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

/// Starts recording on the current thread.
pub(super) fn begin() {
    mainstay_runtime::observe::install(observe);
    RECORDER.set(Some(Recorder::default()));
}

/// Stops recording. Returns `None` if [`begin`] wasn't called.
pub(super) fn end() -> Option<GroundTruth> {
    RECORDER.take().map(|recorder| recorder.truth)
}

fn observe(value: &dyn Any) {
    let _simulator = Heap::NONE.enter();
    RECORDER.with_borrow_mut(|recorder| {
        if let Some(recorder) = recorder
            && let Some((revision, changes)) = value.downcast_ref::<(Revision, Changes)>()
        {
            recorder.add(*revision, changes);
        } else if let Some(recorder) = recorder
            && let Some(events) = value.downcast_ref::<Vec<Event>>()
        {
            if events.first().is_none_or(|it| it.sub() == 0) {
                recorder.spilled.clear();
            }
            recorder.spilled.extend(events.iter().map(change_of));
        }
    });
}

impl Recorder {
    fn add(&mut self, revision: Revision, changes: &Changes) {
        let spilled = std::mem::take(&mut self.spilled);
        if self.truth.revisions.last().is_some_and(|(last, _)| revision.get() <= *last) {
            return;
        }
        let changes: Vec<Change> = match changes {
            Changes::Listed(events) => events.iter().map(change_of).collect(),
            Changes::Unlisted(_) => spilled,
        };
        self.truth.push(revision.get(), changes);
    }
}

fn change_of(event: &Event) -> Change {
    let Event::Put { kv, .. } = event else { return deletion(event.key(), event.revision()) };
    let kv = KeyValue {
        key: Blob::new(&kv.key),
        value: Blob::new(&kv.value),
        create_revision: kv.create_revision.get(),
        mod_revision: kv.mod_revision.get(),
        version: kv.version,
        lease: kv.lease.get(),
    };
    Change { kind: EventKind::Put, kv }
}

fn deletion(key: &[u8], revision: Revision) -> Change {
    let kv = KeyValue { key: Blob::new(key), mod_revision: revision.get(), ..KeyValue::default() };
    Change { kind: EventKind::Delete, kv }
}
