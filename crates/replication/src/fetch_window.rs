//! Fits the size of a mirror's fetches to its link. A response that takes too long hides the lag, and one that times out is lost.

const BYTES_MIN: usize = 64 << 10;
const FIRST_BYTES: usize = 256 << 10;
const BYTES_MAX: usize = 1 << 30;
/// A full response within this time doubles the window.
const FAST_MS: i64 = 1_000;
/// A slower response shrinks it in proportion. The longest `fetch.wait.max.ms` is below this.
const SLOW_MS: i64 = 2_500;

pub(crate) struct FetchWindow {
    bytes: usize,
    sent_ms: i64,
}

impl FetchWindow {
    pub const NEW: FetchWindow = FetchWindow { bytes: FIRST_BYTES, sent_ms: 0 };

    /// Returns the size that the request may ask for.
    pub fn on_request(&mut self, now_ms: i64) -> i32 {
        self.sent_ms = now_ms;
        self.bytes as i32
    }

    pub fn on_response(&mut self, bytes: usize, now_ms: i64) {
        let wanted = match now_ms - self.sent_ms {
            ..FAST_MS => self.bytes.max(2 * bytes),
            FAST_MS..SLOW_MS => self.bytes,
            ms => self.bytes.min(bytes / (ms / FAST_MS) as usize),
        };
        self.bytes = wanted.clamp(BYTES_MIN, BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_follows_a_link_that_slows_down_and_recovers() {
        let mut window = FetchWindow::NEW;
        for bytes_per_ms in [10_000, 200, 50_000] {
            let times = [(); 12].map(|()| {
                let bytes = window.on_request(0) as usize;
                let ms = 100 + (bytes / bytes_per_ms) as i64;
                window.on_response(bytes, ms);
                ms
            });
            assert!(times[1..].iter().all(|ms| *ms < SLOW_MS) && times[11] >= FAST_MS, "{times:?}");
        }
    }
}
