//! Limits the denials that each client writes to the audit log, so that one client cannot fill the disk or displace the lines about others.
//!
//! DIFFERS: Kafka logs every denial. Zwirn logs 1,000 in 10 s for each user at an address, and then the number of omitted lines.

use std::collections::BTreeMap;
use std::fmt::Debug;

use broker::AUTHORIZER_LOGGER;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

const WINDOW_MS: i64 = 10_000;
const LINES_MAX: u64 = 1_000;
/// Further clients share one count.
const CLIENTS_MAX: usize = 1_000;

static WINDOW: Mutex<Window> = Mutex::new(Window { ends_ms: i64::MIN, lines: BTreeMap::new() });

struct Window {
    ends_ms: i64,
    lines: BTreeMap<Client, u64>,
}

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    principal: String,
    host: String,
}

impl Visit for Client {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "principal" => self.principal = format!("{value:?}"),
            "host" => self.host = format!("{value:?}"),
            _ => {}
        }
    }
}

fn is_denial(line: &Metadata<'_>) -> bool {
    line.target() == AUTHORIZER_LOGGER && *line.level() == Level::INFO && line.fields().field("request").is_some()
}

/// Selects the lines of one log.
pub struct LineFilter {
    pub takes_audit: bool,
    pub takes_others: bool,
}

impl LineFilter {
    fn takes(&self, line: &Metadata<'_>) -> bool {
        if line.target() == AUTHORIZER_LOGGER { self.takes_audit } else { self.takes_others }
    }
}

impl<S> Filter<S> for LineFilter {
    fn enabled(&self, line: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        self.takes(line)
    }

    fn callsite_enabled(&self, line: &'static Metadata<'static>) -> Interest {
        match self.takes(line) {
            // The registry's debug assertions fail if `event_enabled` drops a line that skipped `enabled`.
            true if is_denial(line) => Interest::sometimes(),
            true => Interest::always(),
            false => Interest::never(),
        }
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let line = event.metadata();
        if !self.takes_audit || !is_denial(line) {
            return self.takes(line);
        }
        let mut client = Client::default();
        event.record(&mut client);
        let lines = &mut WINDOW.lock().lines;
        if lines.len() >= CLIENTS_MAX && !lines.contains_key(&client) {
            client = Client { principal: "*".to_owned(), host: "*".to_owned() };
        }
        let count = lines.entry(client).or_default();
        *count += 1;
        *count <= LINES_MAX
    }
}

/// Starts the next window if it is due, and logs how many lines the last one has omitted.
pub fn poll(now_ms: i64) {
    let mut window = WINDOW.lock();
    if now_ms < window.ends_ms {
        return;
    }
    window.ends_ms = now_ms.saturating_add(WINDOW_MS);
    let lines = std::mem::take(&mut window.lines);
    drop(window);
    for (Client { principal, host }, count) in lines.into_iter().filter(|(_, count)| *count > LINES_MAX) {
        let omitted = count - LINES_MAX;
        tracing::info!(target: AUTHORIZER_LOGGER, principal, host, omitted, "further denials of this client were not logged");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    struct Capture(Arc<Mutex<Vec<String>>>);

    impl<S: tracing::Subscriber> Layer<S> for Capture {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.lock().push(format!("{event:?}"));
        }
    }

    #[test]
    fn a_flood_of_denials_is_counted_and_hides_no_other_line() {
        check_flood(false, 0);
        check_flood(true, WINDOW_MS);
    }

    /// `is_apart` stands for `--audit-log`.
    fn check_flood(is_apart: bool, now_ms: i64) {
        let lines = Arc::new(Mutex::default());
        let layer =
            |takes_audit, takes_others| Capture(lines.clone()).with_filter(LineFilter { takes_audit, takes_others });
        let layers = if is_apart { vec![layer(false, true), layer(true, false)] } else { vec![layer(true, true)] };
        let deny =
            |principal: &str| tracing::info!(target: AUTHORIZER_LOGGER, %principal, host = %"h", request = "Fetch");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layers), || {
            (0..1_500).for_each(|_| deny("heavy"));
            tracing::info!("unrelated");
            deny("neighbour");
            poll(now_ms);
        });
        let rest = lines.lock().split_off(1_000);
        let expected = ["unrelated", "neighbour", "omitted: 500"];
        assert!(rest.len() == 3 && rest.iter().zip(expected).all(|(line, part)| line.contains(part)), "{rest:?}");
    }
}
