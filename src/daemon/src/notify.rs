//! Notifies the service manager: `READY=1` when clients are served, as etcd does for units with
//! `Type=notify`, and `STOPPING=1` after a signal, so that the manager knows that a slow transfer
//! of leadership is not a hang. The crate sd-notify cannot reach an abstract socket, which etcd
//! can.
//!
//! `NOTIFY_SOCKET` contains the datagram socket of the manager. This is a path, or a name in the
//! abstract name space with `@` instead of the zero byte. Without the variable, there is no manager
//! to notify. An error is logged but has no other effect, because the server works without a
//! manager.
//!
//! NB: The variable stays in the environment, so the process still has it after it executes itself
//! again for a repair.

#[cfg(target_os = "linux")]
use std::hash::{BuildHasher as _, RandomState};
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Reports that clients are served. It always logs etcd's two lines, even without a manager.
pub(crate) fn ready() {
    tracing::info!("notifying init daemon");
    match tell("READY=1") {
        Ok(()) => tracing::info!("successfully notified init daemon"),
        Err(error) => tracing::error!(%error, "failed to notify systemd for readiness"),
    }
}

/// Reports that the server begins to stop.
pub(crate) fn stopping() {
    if let Err(error) = tell("STOPPING=1") {
        tracing::warn!(%error, "failed to notify systemd of the stop");
    }
}

/// Passes on the notifications of a child, because systemd only accepts those of the main process.
pub(crate) struct Relay(UnixDatagram);

impl Relay {
    /// Makes `command` notify the relay. Returns `None` if there is no service manager.
    pub(crate) fn attach(command: &mut std::process::Command) -> io::Result<Option<Self>> {
        #[cfg(target_os = "linux")]
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            return Self::bind(command).map(Some);
        }
        Ok(None)
    }

    #[cfg(target_os = "linux")]
    fn bind(command: &mut std::process::Command) -> io::Result<Self> {
        // Containers on the host's network share these names, and each has a process 1.
        let name = format!("mainstay-{:x}", RandomState::new().hash_one(()));
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        socket.set_nonblocking(true)?;
        command.env("NOTIFY_SOCKET", format!("@{name}"));
        Ok(Self(socket))
    }

    /// Any local user can send to an abstract socket, so only etcd's one message gets through.
    pub(crate) fn pass_on(&self) {
        let mut message = [0; 7];
        if self.0.recv(&mut message).is_ok() && message == *b"READY=1" {
            ready();
        }
    }
}

fn tell(state: &str) -> io::Result<()> {
    match std::env::var_os("NOTIFY_SOCKET") {
        Some(name) if !name.is_empty() => send(name.as_encoded_bytes(), state),
        _ => Ok(()),
    }
}

fn send(name: &[u8], state: &str) -> io::Result<()> {
    let address = match name {
        #[cfg(target_os = "linux")]
        [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest)?,
        [b'/', ..] => {
            let path: &std::ffi::OsStr = std::os::unix::ffi::OsStrExt::from_bytes(name);
            SocketAddr::from_pathname(path)?
        }
        _ => {
            let words = "NOTIFY_SOCKET is neither a path nor an abstract name";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, words));
        }
    };
    let socket = UnixDatagram::unbound()?;
    // Fail instead of blocking if the service manager's queue is full.
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    fn heard(socket: &UnixDatagram) -> String {
        let mut bytes = [0; 64];
        let n = socket.recv(&mut bytes).expect("something was sent");
        String::from_utf8_lossy(&bytes[..n]).into_owned()
    }

    #[test]
    fn a_state_goes_to_a_path_and_to_an_abstract_name() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("bound");
        send(path.as_os_str().as_encoded_bytes(), "READY=1").expect("sent");
        assert_eq!(heard(&socket), "READY=1");
        let name = format!("mainstay-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("a name");
        let socket = UnixDatagram::bind_addr(&address).expect("bound");
        send(format!("@{name}").as_bytes(), "STOPPING=1").expect("sent");
        assert_eq!(heard(&socket), "STOPPING=1");
    }

    #[test]
    fn two_relays_with_one_process_id_get_different_sockets() {
        let relay = || Relay::bind(&mut std::process::Command::new("etcd"));
        let _first = relay().expect("the name is free");
        relay().expect("it has another name");
    }

    #[test]
    fn a_socket_that_is_not_there_is_an_error_and_no_more() {
        assert!(send(b"/nowhere/at/all", "READY=1").is_err());
        assert!(send(b"vsock:2:9999", "READY=1").is_err());
    }
}
