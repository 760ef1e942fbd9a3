//! Asks the members for their format levels, and decides whether the cluster may be raised
//! ([`mainstay_store::cluster::level`]).
//!
//! No supported level is stored, because a member may restart with another release at any time. So
//! each decision asks all members again. A member that is downgraded just after responding stops
//! before the entry that raises the level, and loses nothing.

use futures_util::future::join_all;
use mainstay_errors::ServeError;
use mainstay_types::{FormatLevel, NodeId};

use super::cluster_link::Levels;
use super::local_member::LocalMember;

/// The format levels in a cluster.
pub struct UpgradeStatus {
    pub level: FormatLevel,
    /// All members, including learners.
    pub members: Vec<MemberLevels>,
}

pub struct MemberLevels {
    pub id: NodeId,
    /// The member's name. It is empty if the member has never started.
    pub name: String,
    /// Its version of Mainstay, if that is known.
    pub release: Option<String>,
    /// The member's format levels, or the reason why they could not be fetched.
    pub levels: Result<Levels, String>,
}

impl Levels {
    pub fn of(local: &LocalMember) -> Self {
        let level = local.reader().members().level();
        let store = if level.is_set() { level } else { local.limits().first_level };
        Self { supported: local.limits().supported_level, store }
    }

    /// A new member reports the level that it would like, until it has received the state. Once the
    /// `cluster` has a level, that wish means nothing, and must not look like a raised store.
    fn within(self, cluster: FormatLevel) -> Self {
        if cluster.is_set() { Self { store: self.store.min(cluster), ..self } } else { self }
    }
}

impl UpgradeStatus {
    /// Asks all members concurrently for their format levels.
    pub(crate) async fn ask(local: &LocalMember) -> Self {
        let membership = local.reader().members();
        let asked = membership.members().map(|member| async {
            let id = member.id;
            let levels = if id == local.id() {
                Ok(Levels::of(local))
            } else {
                local.cluster().levels(id).await.map(|levels| levels.within(membership.level()))
            };
            MemberLevels { id, name: member.name.clone(), release: local.release_of(id), levels }
        });
        Self { members: join_all(asked).await, level: membership.level() }
    }

    /// Returns the level to which the cluster can be raised. It is the current one if no member
    /// supports more.
    ///
    /// # Errors
    /// If some members support a higher level, and others do not or have not responded.
    pub(crate) fn target(&self) -> Result<FormatLevel, ServeError> {
        let supported =
            self.members.iter().filter_map(|member| Some(member.levels.as_ref().ok()?.supported));
        let target = supported.fold(self.level, FormatLevel::max);
        if target > self.level {
            self.check(target)?;
        }
        Ok(target)
    }

    /// Checks that every member has responded and supports the format level `target`.
    pub(crate) fn check(&self, target: FormatLevel) -> Result<(), ServeError> {
        let obstacle = |member: &MemberLevels| {
            let why = match &member.levels {
                Ok(levels) if levels.supported >= target => return None,
                Ok(levels) => format!("supports only level {}", levels.supported),
                Err(error) => format!("has not responded ({error})"),
            };
            Some(format!("member {:?} ({:x}) {why}", member.name, member.id.0))
        };
        let obstacles: Vec<String> = self.members.iter().filter_map(obstacle).collect();
        if obstacles.is_empty() {
            Ok(())
        } else {
            Err(ServeError::NotUpgraded(target, obstacles.join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster of level 4 whose members support these levels. `None` is a silent member.
    fn cluster(supported: [Option<u32>; 2]) -> UpgradeStatus {
        let level = FormatLevel::new(4);
        let member = |(id, supported): (u64, Option<u32>)| {
            let levels =
                supported.map(|it| Levels { supported: FormatLevel::new(it), store: level });
            MemberLevels {
                id: NodeId(id),
                name: format!("m{id}"),
                release: None,
                levels: levels.ok_or_else(|| "timeout".to_owned()),
            }
        };
        UpgradeStatus { level, members: (1..).zip(supported).map(member).collect() }
    }

    #[test]
    fn the_level_rises_only_if_all_members_support_it() {
        assert_eq!(cluster([Some(5), Some(5)]).target(), Ok(FormatLevel::new(5)));
        for (other, why) in
            [(Some(4), "supports only level 4"), (None, "has not responded (timeout)")]
        {
            let obstacle = format!("member \"m2\" (2) {why}");
            let expected = ServeError::NotUpgraded(FormatLevel::new(5), obstacle);
            assert_eq!(cluster([Some(5), other]).target(), Err(expected));
        }
    }

    #[test]
    fn a_silent_member_is_no_obstacle_if_there_is_nothing_to_finalize() {
        assert_eq!(cluster([Some(4), None]).target(), Ok(FormatLevel::new(4)));
    }
}
