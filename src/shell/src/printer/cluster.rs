//! Members, leadership and alarms.

use mainstay_proto::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, DowngradeResponse, Member, MemberAddResponse,
    MemberListResponse, MemberPromoteResponse, MemberRemoveResponse, MemberUpdateResponse,
    MoveLeaderResponse, ResponseHeader,
};
use mainstay_types::text::printable;
use serde_json::Value;

use super::{Lines, Object, Printable, Style, encoded, quote};
use crate::text::table;

/// Converts a member to JSON. With `--hex`, its id is a hex string, and is included even if it is
/// zero.
fn member(member: &Member, style: &Style) -> Value {
    let object = if style.hex {
        Object::default().always("ID", format!("{:x}", member.id))
    } else {
        Object::default().number("ID", member.id)
    };
    let urls = |urls: &[String]| urls.iter().map(|url| url.as_str().into()).collect();
    object
        .text("name", &member.name)
        .list("peerURLs", urls(&member.peer_urls))
        .list("clientURLs", urls(&member.client_urls))
        .flag("isLearner", member.is_learner)
        .done()
}

/// Converts a membership response to JSON. `one` is the new member in a response to `member add`,
/// and `all` is the member list.
fn members_response(
    header: Option<&ResponseHeader>,
    one: Option<&Member>,
    all: &[Member],
    style: &Style,
) -> Value {
    let members: Vec<Value> = all.iter().map(|it| member(it, style)).collect();
    if style.hex {
        let header = header.copied().unwrap_or_default();
        let header = Object::default()
            .always("cluster_id", format!("{:x}", header.cluster_id))
            .always("member_id", format!("{:x}", header.member_id))
            .number("revision", header.revision)
            .number("raft_term", header.raft_term)
            .done();
        return Object::default()
            .always("header", header)
            .maybe("member", one.map(|it| member(it, style)))
            .always("members", members)
            .done();
    }
    Object::default()
        .header(header)
        .maybe("member", one.map(|it| member(it, style)))
        .list("members", members)
        .done()
}

fn cluster_id(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

const HEADS: [&str; 6] = ["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];

fn row(member: &Member) -> Vec<String> {
    vec![
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        member.name.clone(),
        member.peer_urls.join(","),
        member.client_urls.join(","),
        member.is_learner.to_string(),
    ]
}

impl Printable for MemberListResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let line = |member| format!("{}\n", printable(&row(member).join(", ")));
        self.members.iter().map(line).collect::<String>().into_bytes()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        for member in &self.members {
            if style.hex {
                lines.put("ID", format!("{:x}", member.id));
            } else {
                lines.put("ID", member.id);
            }
            lines.put("Name", quote(member.name.as_bytes()));
            for url in &member.peer_urls {
                lines.put("PeerURL", quote(url.as_bytes()));
            }
            for url in &member.client_urls {
                lines.put("ClientURL", quote(url.as_bytes()));
            }
            lines.put("IsLearner", member.is_learner).blank();
        }
        Some(lines.0)
    }

    fn json(&self, style: &Style) -> Value {
        members_response(self.header.as_ref(), None, &self.members, style)
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }

    fn table(&self) -> Option<String> {
        Some(table(&HEADS, &self.members.iter().map(row).collect::<Vec<_>>()))
    }
}

impl Printable for MemberAddResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let member = self.member.as_ref();
        let kind = if member.is_some_and(|it| it.is_learner) { " as learner" } else { "" };
        // NB: The ids are padded with spaces, not zeros, like etcdctl's `%16x`.
        format!(
            "Member {:16x} added{kind} to cluster {:16x}\n",
            member.map_or(0, |it| it.id),
            cluster_id(self.header.as_ref())
        )
        .into_bytes()
    }

    fn json(&self, style: &Style) -> Value {
        members_response(self.header.as_ref(), self.member.as_ref(), &self.members, style)
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

/// The result of removing, updating or promoting the member `id`.
pub struct Changed<T> {
    pub id: u64,
    pub response: T,
}

macro_rules! changed {
    ($($response:ty: $words:literal;)*) => {$(
        impl Printable for Changed<$response> {
            fn simple(&self, _style: &Style) -> Vec<u8> {
                let cluster = cluster_id(self.response.header.as_ref());
                format!("Member {:16x} {} cluster {cluster:16x}\n", self.id, $words).into_bytes()
            }

            fn json(&self, style: &Style) -> Value {
                members_response(self.response.header.as_ref(), None, &self.response.members, style)
            }

            fn protobuf(&self) -> Result<Vec<u8>, String> {
                encoded(&self.response)
            }
        }
    )*};
}

changed! {
    MemberRemoveResponse: "removed from";
    MemberUpdateResponse: "updated in";
    MemberPromoteResponse: "promoted in";
}

pub struct LeaderMoved {
    pub from: u64,
    pub to: u64,
    pub response: MoveLeaderResponse,
}

impl Printable for LeaderMoved {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        format!("Leadership transferred from {:x} to {:x}\n", self.from, self.to).into_bytes()
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default().header(self.response.header.as_ref()).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(&self.response)
    }
}

/// The result of a step of a downgrade.
pub struct Downgraded {
    pub action: &'static str,
    pub response: DowngradeResponse,
}

impl Printable for Downgraded {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let Self { action, response } = self;
        format!("Downgrade {action} success, cluster version {}\n", response.version).into_bytes()
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .header(self.response.header.as_ref())
            .text("version", &self.response.version)
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(&self.response)
    }
}

pub fn alarm_name(alarm: &AlarmMember) -> &'static str {
    alarm.alarm().as_str_name()
}

impl Printable for AlarmResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let line = |alarm: &AlarmMember| {
            let mut parts = Vec::new();
            if alarm.member_id != 0 {
                parts.push(format!("memberID:{}", alarm.member_id));
            }
            if alarm.alarm() != AlarmType::None {
                parts.push(format!("alarm:{}", alarm_name(alarm)));
            }
            format!("{}\n", parts.join(" "))
        };
        self.alarms.iter().map(line).collect::<String>().into_bytes()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        for alarm in &self.alarms {
            lines.put("MemberID", alarm.member_id).put("AlarmType", alarm_name(alarm)).blank();
        }
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        let alarm = |it: &AlarmMember| {
            Object::default().number("memberID", it.member_id).number("alarm", it.alarm).done()
        };
        Object::default()
            .header(self.header.as_ref())
            .list("alarms", self.alarms.iter().map(alarm).collect())
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}
