//! Monitors the decoding of an input: how much memory it allocates, and how long it takes.
//!
//! Both monitors know the current input, so that its seed is reported even if the process aborts.

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// An input that takes longer than this to decode counts as a hang. The slowest known input takes a few milliseconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on memory growth since the start. An allocation beyond the limit is refused, which aborts the process
/// before the process can exhaust the machine's memory.
const ALLOCATION_BYTES_MAX: usize = 1 << 30;

/// The system allocator, with usage counters.
pub(crate) struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

static LIVE: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);
static LIMIT: AtomicUsize = AtomicUsize::new(usize::MAX);
static CURRENT_INPUT: Mutex<Option<CurrentInput>> = Mutex::new(None);

/// The input that is being read.
#[derive(Clone, Copy)]
struct CurrentInput {
    target: &'static str,
    seed: u64,
    started: Instant,
}

/// Decodes one input under monitoring; returns the result of `read` and its peak memory in bytes.
#[expect(
    clippy::disallowed_methods,
    reason = "it only detects hangs; no result depends on the time"
)]
pub(crate) fn monitored<T>(target: &'static str, seed: u64, read: impl FnOnce() -> T) -> (T, usize) {
    let before = LIVE.load(Ordering::Relaxed);
    PEAK.store(before, Ordering::Relaxed);
    LIMIT.store(before.saturating_add(ALLOCATION_BYTES_MAX), Ordering::Relaxed);
    *CURRENT_INPUT.lock().expect("not poisoned") = Some(CurrentInput {
        target,
        seed,
        started: Instant::now(),
    });
    let result = read();
    *CURRENT_INPUT.lock().expect("not poisoned") = None;
    LIMIT.store(usize::MAX, Ordering::Relaxed);
    let peak = PEAK.load(Ordering::Relaxed);
    (result, peak.saturating_sub(before))
}

/// Ends the process when an input hangs. Runs as long as the process does.
pub(crate) fn start_watchdog() {
    thread::spawn(|| {
        loop {
            thread::sleep(Duration::from_secs(1));
            let current = *CURRENT_INPUT.lock().expect("not poisoned");
            if let Some(current) = current.filter(|current| current.started.elapsed() > HANG_TIMEOUT) {
                current.report("hangs");
                std::process::abort();
            }
        }
    });
}

impl CurrentInput {
    /// Prints a report about this input. The report bypasses the test harness's output capture, and does not allocate.
    fn report(self, what: &str) {
        let CurrentInput { target, seed, .. } = self;
        let mut text = [0; 200];
        let mut rest = &mut text[..];
        let _ = writeln!(rest, "{target} {what}; reproduce with FUZZ_INPUT={seed}");
        let length = text.iter().take_while(|byte| **byte != 0).count();
        let _ = std::io::stderr().write_all(&text[..length]);
    }
}

/// Records an allocation. Returns false if the allocation exceeds the memory limit.
fn record_alloc(bytes: usize) -> bool {
    let live = LIVE.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
    PEAK.fetch_max(live, Ordering::Relaxed);
    let is_within = live <= LIMIT.load(Ordering::Relaxed);
    if !is_within {
        LIVE.fetch_sub(bytes, Ordering::Relaxed);
        if let Ok(current) = CURRENT_INPUT.try_lock()
            && let Some(current) = *current
        {
            current.report("allocates more than 1 GiB of memory");
        }
    }
    is_within
}

fn record_free(bytes: usize) {
    LIVE.fetch_sub(bytes, Ordering::Relaxed);
}

#[expect(
    unsafe_code,
    reason = "an allocator cannot be written without it; the system's does the work"
)]
// SAFETY: every call goes to the system's allocator with its own arguments, or returns null, which means that
// there is no memory. Counting allocates nothing and does not unwind.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if record_alloc(layout.size()) {
            // SAFETY: the caller upholds the contract of this very call.
            unsafe { System.alloc(layout) }
        } else {
            std::ptr::null_mut()
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if record_alloc(layout.size()) {
            // SAFETY: as above.
            unsafe { System.alloc_zeroed(layout) }
        } else {
            std::ptr::null_mut()
        }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        record_free(layout.size());
        // SAFETY: as above; all memory handed out is the system's.
        unsafe { System.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !record_alloc(size.saturating_sub(layout.size())) {
            return std::ptr::null_mut();
        }
        record_free(layout.size().saturating_sub(size));
        // SAFETY: as above; all memory handed out is the system's.
        unsafe { System.realloc(memory, layout, size) }
    }
}
