//! An operator raises an alarm that stops writes, and removes it later.

use mainstay_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

use super::Injection;
use crate::invariants::Violation;

/// The ids of members that the alarms name. No such members exist, so no member removes these
/// alarms by itself. Each injection names another id, because a removal without a response may
/// still take effect during a later alarm.
pub(crate) const ABOUT: std::ops::Range<u64> = 0xA1A2..0xB1A2;

impl Injection {
    /// Raises an alarm for a while. During the alarm, no put may be acknowledged, and the alarm
    /// must be listed.
    pub(super) async fn alarm(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let mut raised_before = nemesis.alarms.try_lock().ok()?;
        let i = self.any()?;
        let name = self.world().slots[i].name.clone();
        let kind = *self.rng.pick(&[pb::AlarmType::Nospace, pb::AlarmType::Corrupt]);
        let about = ABOUT.start + *raised_before;
        *raised_before += 1;
        let on = pb::AlarmMember { member_id: about, alarm: kind.into() };
        let mut admin = nemesis.admin();
        let raised = admin.alarm(&name, AlarmAction::Activate, on).await.is_ok();
        if raised {
            self.see_it_is_on(on).await;
            nemesis.hold(self.length).await;
            self.see_it_is_on(on).await;
        }
        // Continue even without a response, because the alarm may be on.
        let through = crate::runtime::trace::lock(&nemesis.members).clone();
        self.change(&through, async |admin, member| {
            admin.alarm(member, AlarmAction::Deactivate, on).await
        })
        .await?;
        raised.then_some(())
    }

    async fn see_it_is_on(&mut self, on: pb::AlarmMember) {
        let Some(i) = self.any() else { return };
        let name = self.world().slots[i].name.clone();
        let mut admin = self.nemesis.admin();
        // A put without a response may be applied after the alarm. So it must change nothing then.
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
