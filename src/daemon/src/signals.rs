//! Makes the process react to signals, and end by them, as etcd does.

use std::ffi::c_int;
use std::process::ExitCode;

use signal_hook::low_level::emulate_default_handler;

/// Ignores the signals that end a process by default, but that Go's runtime ignores. A job for log
/// rotation may send one of them.
pub(crate) fn ignore_like_etcd() {
    let mut signals = vec![
        libc::SIGUSR1,
        libc::SIGUSR2,
        libc::SIGALRM,
        libc::SIGVTALRM,
        libc::SIGPROF,
        libc::SIGXCPU,
        libc::SIGXFSZ,
        libc::SIGIO,
    ];
    #[cfg(target_os = "linux")]
    signals.extend((libc::SIGRTMIN()..=libc::SIGRTMAX()).chain([libc::SIGPWR]));
    for signal in signals {
        // SAFETY: No handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Ends the process by the stop signal `name`, so that its parent sees why it has ended. The kernel
/// does not allow that for PID 1, as in a container, which then exits with 0.
pub(crate) fn stop_by(name: &str) -> ExitCode {
    raise(if name == "interrupt" { libc::SIGINT } else { libc::SIGTERM });
    ExitCode::SUCCESS
}

/// Ends the process by the signal that has killed its etcd. Debian's unit for etcd restarts the
/// service only after a signal. PID 1 exits with the code that container runtimes report for one.
pub(crate) fn die_of(signal: c_int) -> ExitCode {
    raise(signal);
    ExitCode::from(128 + signal as u8)
}

/// Raises `signal` with its default action. Returns only for PID 1, or if that fails.
fn raise(signal: c_int) {
    if std::process::id() != 1 {
        let _ = emulate_default_handler(signal);
    }
}
