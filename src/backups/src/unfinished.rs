//! Removes the files of a command that does not finish, because of an error or because of SIGTERM,
//! SIGINT or SIGHUP.
//!
//! A restore blocks its thread for minutes, so another thread waits for the signal. It removes the
//! files and ends the process with that signal. A mutex keeps the command from creating or
//! completing anything meanwhile.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mainstay_runtime::tokio::{hangup_signal, stop_signal};
use mainstay_runtime::{Executor, Runtime};
use mainstay_shell::failure::{Outcome, failed};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// How many times a removal is tried. Removing a directory can fail if the command, which is still
/// running, has just added a file to it.
const ATTEMPTS: usize = 3;

/// A cleanup guard for the files that a command creates. They are removed when it is dropped or a
/// stop signal arrives, unless [`Unfinished::keep`] was called.
pub struct Unfinished(Arc<Mutex<Removals>>);

/// The steps that remove the files. They run in reverse order.
#[derive(Default)]
pub struct Removals {
    steps: Vec<Box<dyn Fn() -> bool + Send>>,
    /// Whether the files were already kept or removed. Later signals are ignored.
    is_over: bool,
}

impl Unfinished {
    /// Installs the signal handlers. Call it early, because PID 1 of a container ignores signals
    /// for which it has no handler.
    pub fn new(runtime: &Runtime) -> Outcome<Self> {
        let (signal, hangup) = stop_signal()
            .and_then(|stop| Ok((stop, hangup_signal()?)))
            .map_err(|error| failed(format!("signals cannot be received: {error}")))?;
        let removals = Arc::<Mutex<Removals>>::default();
        let shared = removals.clone();
        runtime.spawn(Executor::Engine, "signal", async move {
            let number = tokio::select! {
                biased;
                name = signal => if name == "interrupt" { SIGINT } else { SIGTERM },
                () = hangup => SIGHUP,
            };
            let mut removals = shared.lock().unwrap_or_else(PoisonError::into_inner);
            if !removals.is_over {
                removals.run();
                // Re-raise the signal, because a shell aborts a loop only if its child was killed
                // by the signal. PID 1 cannot be killed that way, so it exits with the usual code.
                if std::process::id() != 1 {
                    let _ = signal_hook::low_level::emulate_default_handler(number);
                }
                std::process::exit(128 + number);
            }
        });
        Ok(Self(removals))
    }

    /// Blocks the signal handler's cleanup until the guard is dropped. Hold the guard while
    /// creating a file and registering its removal.
    pub fn hold(&self) -> MutexGuard<'_, Removals> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the command as successful, so that its files are kept.
    pub fn keep(self) {
        *self.hold() = Removals { steps: Vec::new(), is_over: true };
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.hold().run();
    }
}

impl Removals {
    /// Registers a cleanup step. Its errors are not reported, because its files may be gone
    /// already.
    pub fn add<E>(&mut self, remove: impl Fn() -> Result<(), E> + Send + 'static) {
        self.steps.push(Box::new(move || remove().is_ok()));
    }

    /// Runs the cleanup steps, newest first, and tries each up to `ATTEMPTS` times.
    fn run(&mut self) {
        self.is_over = true;
        while let Some(step) = self.steps.pop() {
            let _ = (0..ATTEMPTS).any(|_| step());
        }
    }
}
