//! An operator raises an alarm that blocks writes, and clears it later.

use mainstay_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

use super::Injection;
use crate::invariants::Violation;

/// The member ids that the injected alarms refer to. No real member has them, so no member clears
/// these alarms on its own. Each injection uses a new id, because a timed-out `Deactivate` may
/// still be applied later, and must not clear the next alarm.
pub(crate) const ABOUT: std::ops::Range<u64> = 0xA1A2..0xB1A2;

impl Injection {
    /// Raises an alarm for `self.length`, and checks that it is listed and that puts are rejected.
    pub(super) async fn alarm(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let mut raised_before = nemesis.alarms.try_lock().ok()?;
        let i = self.random_serving()?;
        let name = self.world().slots[i].name.clone();
        let kind = *self.rng.pick(&[pb::AlarmType::Nospace, pb::AlarmType::Corrupt]);
        let about = ABOUT.start + *raised_before;
        *raised_before += 1;
        let on = pb::AlarmMember { member_id: about, alarm: kind.into() };
        let mut admin = nemesis.admin();
        let raised = admin.alarm(&name, AlarmAction::Activate, on).await.is_ok();
        if raised {
            self.check_alarm_is_active(on).await;
            nemesis.hold(self.length).await;
            self.check_alarm_is_active(on).await;
        }
        // Deactivate even if raising failed: a request that timed out may still have been applied.
        let through = crate::runtime::trace::lock(&nemesis.members).clone();
        self.retry_admin(&through, async |admin, member| {
            admin.alarm(member, AlarmAction::Deactivate, on).await
        })
        .await?;
        raised.then_some(())
    }

    async fn check_alarm_is_active(&mut self, on: pb::AlarmMember) {
        let Some(i) = self.random_serving() else { return };
        let name = self.world().slots[i].name.clone();
        let mut admin = self.nemesis.admin();
        // A put that times out may be applied after the alarm is cleared, so we use one that can't
        // change anything. "key not found" means that it got past the alarm check.
        let put = admin.put_again(&name, "none").await;
        if put.is_ok() || put.as_ref().is_err_and(|text| text.contains("key not found")) {
            let text = format!("{name} lets a put in under {on:?}: {put:?}");
            self.nemesis.found.add(Violation::new("alarm", text));
        }
        if let Ok(listed) = admin.alarm(&name, AlarmAction::Get, on).await
            && !listed.contains(&on)
        {
            let text = format!("{name} lists {listed:?}, without {on:?}");
            self.nemesis.found.add(Violation::new("alarm", text));
        }
    }
}
