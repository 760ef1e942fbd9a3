//! `top`: a live view of a cluster in the terminal. It only reads, and it works with etcd too.
//!
//! [`collect`] asks the cluster, and [`screen`] draws the result. Key presses and signals never
//! wait for the cluster. If the output is not a terminal, the command prints one view as plain
//! text.

mod collect;
mod screen;

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use clap::{ArgMatches, Command};
use crossterm::event::{self, Event, KeyCode, KeyModifiers};
use mainstay_shell::cli::{Args, command, duration, switch, text};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::{Shell, print};
use ratatui::DefaultTerminal;

use self::collect::{Collector, View};
use self::screen::Screen;
use crate::probe::metrics_flag;

/// The shortest time between two updates. Each update scrapes the metrics of every member.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

const KEY_INTERVAL: Duration = Duration::from_millis(50);

pub fn definition() -> Command {
    command("top", "Shows members, rates, latencies, alarms and the busiest key prefixes, live")
        .arg(duration("interval", "the time between two updates").default_value("2s"))
        .arg(switch("once", "print one view as plain text; the default without a terminal"))
        .arg(text("prefix", "count all writes below this prefix, instead of a sample of all keys"))
        .arg(metrics_flag())
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let interval = matches.get_one::<Duration>("interval").copied().unwrap_or_default();
    if interval < INTERVAL_MIN {
        return Err(Failure::bad_args(format!("--interval must be at least {INTERVAL_MIN:?}")));
    }
    let mut collector = Collector::new(shell, matches, interval)?;
    if matches.flag("once") || !io::stdout().is_terminal() {
        // Rates need two probes, so the first view serves only as the baseline.
        collector.next().await;
        collector.finish_comparison().await;
        let view = collector.next().await;
        print(screen::plain(&view).as_bytes())?;
        return match view.probe.newest() {
            Some(_) => Ok(()),
            None => Err(Failure::new(exit::ERROR, "no member responds")),
        };
    }

    let signal = shell.signal()?;
    let failed = |error| Failure::new(exit::ERROR, format!("the terminal cannot be used: {error}"));
    let mut terminal = ratatui::try_init().map_err(failed)?;
    let ended = tokio::select! {
        biased;
        _ = signal => Ok(()),
        ended = show(shell, &mut terminal, collector) => ended,
    };
    ended.and(ratatui::try_restore()).map_err(failed)
}

/// Draws views until the user quits.
async fn show(
    shell: &Shell,
    terminal: &mut DefaultTerminal,
    mut collector: Collector<'_>,
) -> io::Result<()> {
    let mut view = View::default();
    let mut by_bytes = false;
    let mut is_paused = false;
    loop {
        let mut next = pin!(collector.next());
        let new = loop {
            terminal.draw(|frame| {
                frame.render_widget(Screen { view: &view, by_bytes, is_paused }, frame.area())
            })?;
            let event = tokio::select! {
                biased;
                event = next_event(shell) => event?,
                new = &mut next => break new,
            };
            let Some(key) = event.as_key_press_event() else { continue };
            match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                    return Ok(());
                }
                KeyCode::Char('s') => by_bytes = !by_bytes,
                KeyCode::Char('p' | ' ') => is_paused = !is_paused,
                _ => {}
            }
        };
        if !is_paused {
            view = new;
        }
    }
}

/// Waits for a key press or a resize of the terminal.
async fn next_event(shell: &Shell) -> io::Result<Event> {
    // NB: Poll for 1 ms, because with a zero timeout crossterm does not read the terminal at all.
    while !event::poll(Duration::from_millis(1))? {
        shell.runtime.sleep(KEY_INTERVAL).await;
    }
    event::read()
}
