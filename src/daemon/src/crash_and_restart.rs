//! Marks a crash in the data directory, and restarts the process for a repair or a switch.

use std::ffi::{CString, c_int};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use mainstay_datadir::DataDirPaths;
use mainstay_datadir::findings::{self, CRASH_MARK_OFFSET};

const PROCESS_NAME: &str = "/proc/self/comm";

/// The path of the repair record.
static RECORD: OnceLock<Option<CString>> = OnceLock::new();

/// Leaves a mark in the data directory if the process crashes, so that the next start verifies the
/// store. A crash may mean corruption: LMDB does not validate its pages, and an unreadable sector
/// in its memory map raises SIGBUS.
pub(crate) fn mark_crashes(paths: &DataDirPaths) {
    RECORD.get_or_init(|| CString::new(findings::path(paths).into_os_string().into_vec()).ok());
    for signal in [libc::SIGSEGV, libc::SIGBUS, libc::SIGABRT, libc::SIGFPE] {
        // SAFETY: All zeros are a valid `sigaction`, and the handler is async-signal-safe.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_crash as extern "C" fn(c_int) as usize;
            action.sa_flags = libc::SA_RESETHAND | libc::SA_ONSTACK;
            libc::sigaction(signal, &action, std::ptr::null_mut());
        }
    }
}

/// The signal handler. Sets the crash byte in the member's repair file, and re-raises the signal to
/// end the process.
extern "C" fn on_crash(signal: c_int) {
    // SAFETY: The path is a C string that is never freed, and these calls are async-signal-safe. If
    // the file does not exist, the write fails without an effect.
    unsafe {
        if let Some(Some(path)) = RECORD.get() {
            let file = libc::open(path.as_ptr(), libc::O_WRONLY);
            libc::pwrite(file, [1_u8].as_ptr().cast(), 1, CRASH_MARK_OFFSET as libc::off_t);
        }
        libc::raise(signal);
    }
}

/// Re-executes this program with the same arguments and process id, so that a repair does not
/// depend on a supervisor or its restart backoff. Returns only if the `exec` fails.
pub(crate) fn start_again(config_text: Option<String>) -> io::Error {
    // Set close-on-exec on LMDB's data file, which LMDB does not do. An inherited descriptor would
    // keep the file's disk space in use after its deletion.
    for entry in std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten() {
        let target = std::fs::read_link(entry.path()).unwrap_or_default();
        if target.to_string_lossy().contains("/data.mdb")
            && let Ok(file) = entry.file_name().to_string_lossy().parse()
        {
            // SAFETY: This only sets a flag, and fails if the descriptor is closed.
            unsafe { libc::fcntl(file, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }

    // The file at the program's path may have been replaced or deleted since the start.
    let running = Path::new("/proc/self/exe");
    let mut args = std::env::args_os();
    let called = args.next().unwrap_or_default();
    let program = if running.exists() { Ok(running.to_owned()) } else { std::env::current_exe() };
    // On Linux without `/proc`, only the command line names the program.
    let mut command = Command::new(program.unwrap_or_else(|_| called.clone().into()));
    command.arg0(called).args(args);
    command.envs(config_text.map(|it| (mainstay_config::LOADED_FILE, it)));
    let name = std::fs::read_to_string(PROCESS_NAME).unwrap_or_default();
    command.env(mainstay_config::RESTARTED, name.trim_end());
    command.exec()
}

/// Gives a restarted process its `name` back. `ps` and `pkill` would know it as `exe`.
pub(crate) fn restore_name(name: &str) {
    // Only Linux has this file, and only there the name has changed.
    let _ = std::fs::write(PROCESS_NAME, name);
}
