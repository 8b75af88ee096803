//! The page's memory budget. Whatever a visitor can make the page hold needs a [`Lease`] first, and no request waits for one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use protocol::api::ApiKey;
use serde_json::Value;
use tools::client::{Reservation, ResponseMeter};

use crate::api::ApiError;

/// A JSON object with up to 11 short keys takes this much, without its values' own allocations.
pub const OBJECT_BYTES: usize = 1 << 10;
/// This covers a thread's stack, the request's head and the buffer of its response.
pub const THREAD_BYTES: usize = 96 << 10;
/// A response of the cluster counts this many times its size, for its decoded form and the query's copies.
const RESPONSE_FACTOR: usize = 8;
const GROUP_DETAILS: [ApiKey; 5] = [
    ApiKey::OffsetFetch,
    ApiKey::DescribeShareGroupOffsets,
    ApiKey::DescribeGroups,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::StreamsGroupDescribe,
];

pub struct MemoryBudget {
    limit: usize,
    used: Mutex<usize>,
}

/// The memory of one request. It may take three quarters of the budget. The last quarter is only for accounts that hold at most
/// a sixteenth, so large requests cannot lock out ordinary ones.
pub struct Account {
    budget: Arc<MemoryBudget>,
    held: Mutex<usize>,
    /// The request fails with this error, whatever the code that met the shortage made of it.
    failure: Mutex<Option<ApiError>>,
}

/// Bytes of an account. Dropping the lease returns them.
pub struct Lease {
    account: Arc<Account>,
    bytes: usize,
}

/// A refused lease, with a sentence that names the limit. If other requests hold the memory, the account has failed too.
#[derive(Debug)]
pub struct Shortage(pub String);

impl From<Shortage> for ApiError {
    fn from(shortage: Shortage) -> ApiError {
        ApiError::too_large(shortage.0)
    }
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MemoryBudget {
    pub fn new(limit: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { limit, used: Mutex::new(0) })
    }

    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account { budget: self.clone(), held: Mutex::new(0), failure: Mutex::new(None) })
    }
}

impl Account {
    /// The size of the whole budget.
    pub fn limit(&self) -> usize {
        self.budget.limit
    }

    pub fn empty_lease(self: &Arc<Self>) -> Lease {
        Lease { account: self.clone(), bytes: 0 }
    }

    pub fn lease(self: &Arc<Self>, bytes: usize) -> Result<Lease, Shortage> {
        let mut lease = self.empty_lease();
        lease.grow(bytes).map(|()| lease)
    }

    /// Fails once the request is bound to fail, so that its work can stop.
    pub fn check(&self) -> Result<(), Shortage> {
        lock(&self.failure).as_ref().map_or(Ok(()), |error| Err(Shortage(error.message.clone())))
    }

    fn fail(&self, error: ApiError) {
        lock(&self.failure).get_or_insert(error);
    }
}

impl Lease {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn grow(&mut self, bytes: usize) -> Result<(), Shortage> {
        let Account { budget, held, .. } = &*self.account;
        let (mut used, mut held) = (lock(&budget.used), lock(held));
        let (wanted, large_max, mib) = (held.saturating_add(bytes), budget.limit / 4 * 3, budget.limit >> 20);
        if wanted > large_max {
            let most = large_max >> 20;
            return Err(Shortage(format!("one request may take {most} MiB of the page's memory budget of {mib} MiB")));
        }
        if bytes > 0 && *used + bytes > if wanted > budget.limit / 16 { large_max } else { budget.limit } {
            let message = format!("other requests have used up the page's memory budget of {mib} MiB; try again");
            self.account.fail(ApiError { status: "503 Service Unavailable", message: message.clone() });
            return Err(Shortage(message));
        }
        (*used, *held, self.bytes) = (*used + bytes, wanted, self.bytes + bytes);
        Ok(())
    }

    pub fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        self.bytes -= freed;
        *lock(&self.account.budget.used) -= freed;
        *lock(&self.account.held) -= freed;
    }

    /// Moves the bytes to an account of their own, for a value that outlives the request.
    pub fn detach(&mut self) {
        let own = self.account.budget.account();
        *lock(&own.held) = self.bytes;
        *lock(&self.account.held) -= self.bytes;
        self.account = own;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Charges the cluster's responses to a session's account before they are read.
pub struct SessionMemory {
    pub account: Arc<Account>,
    /// The responses and the rows of the running query.
    responses: Mutex<Lease>,
    /// The last fetch, which replaces the one before it.
    fetch: Mutex<Lease>,
    /// The running query shows a group's offsets and topics as unknown if it does not get them.
    tolerates_unknown_groups: AtomicBool,
}

impl SessionMemory {
    pub fn new(account: Arc<Account>) -> Arc<SessionMemory> {
        let [responses, fetch] = [(); 2].map(|()| Mutex::new(account.empty_lease()));
        Arc::new(SessionMemory { account, responses, fetch, tolerates_unknown_groups: AtomicBool::new(false) })
    }

    /// For the rest of the query, the details of groups may take half of the budget, and their refusal does not fail the query.
    /// The groups' names still have to fit.
    pub fn tolerate_unknown_groups(&self) {
        self.tolerates_unknown_groups.store(true, Ordering::Relaxed);
    }

    /// Only this many bytes of the last fetch are left in memory.
    pub fn keep_fetched(&self, bytes: usize) {
        lock(&self.fetch).shrink_to(bytes);
    }

    /// Collects the rows of a result, and charges each one to the running query. A row can repeat long names, so the responses do not
    /// cover it. A shortage ends the list and fails the query. `json!` copies its values, so assign a long list to its field instead.
    pub fn collect_rows(&self, rows: impl IntoIterator<Item = Value>) -> Value {
        let charge = |row: &Value| lock(&self.responses).grow(tree_bytes(row));
        rows.into_iter().take_while(|row| charge(row).map_err(|shortage| self.fail_query(shortage)).is_ok()).collect()
    }

    /// Many queries go on without one broker's response, and would then show a wrong picture. Returns the reason.
    pub fn fail_query(&self, Shortage(why): Shortage) -> String {
        self.account.fail(ApiError::too_large(why.clone()));
        why
    }

    /// Returns the memory of a finished query, and the error that must replace its result.
    pub fn end_query(&self) -> Option<ApiError> {
        lock(&self.responses).shrink_to(0);
        self.keep_fetched(0);
        self.tolerates_unknown_groups.store(false, Ordering::Relaxed);
        lock(&self.account.failure).take()
    }
}

impl std::fmt::Debug for SessionMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SessionMemory")
    }
}

impl ResponseMeter for SessionMemory {
    fn admit(&self, api: ApiKey, bytes: usize) -> Result<(), String> {
        if api == ApiKey::Fetch {
            self.keep_fetched(0);
            // The batches are copied out of the frame.
            return lock(&self.fetch).grow(2 * bytes).map_err(|shortage| shortage.0);
        }
        let (mut responses, bytes) = (lock(&self.responses), RESPONSE_FACTOR * bytes);
        let is_optional = GROUP_DETAILS.contains(&api) && self.tolerates_unknown_groups.load(Ordering::Relaxed);
        if is_optional && responses.bytes() + bytes > self.account.limit() / 2 {
            return Err("the details of groups may take half of the page's memory budget".to_owned());
        }
        responses.grow(bytes).map_err(|shortage| self.fail_query(shortage))
    }

    fn reserve(&self, bytes: usize) -> Result<Reservation, String> {
        Ok(Box::new(self.account.lease(bytes).map_err(|shortage| self.fail_query(shortage))?))
    }
}

/// Returns the memory that a tree takes.
pub fn tree_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text.capacity(),
        Value::Array(items) => items.capacity() * size_of::<Value>() + items.iter().map(tree_bytes).sum::<usize>(),
        Value::Object(fields) => {
            let own = fields.iter().map(|(name, value)| name.len() + tree_bytes(value)).sum::<usize>();
            own + OBJECT_BYTES.max(fields.len() * 128)
        }
        _ => 0,
    }
}

/// Returns an upper bound for [`tree_bytes`] of a text that is not parsed yet.
pub fn tree_bytes_max(json: &[u8]) -> usize {
    let cost = |byte: &u8| match byte {
        b'{' => OBJECT_BYTES,
        b'[' | b',' | b':' => 128,
        _ => 2,
    };
    json.iter().map(cost).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn large_requests_leave_room_for_small_ones_and_leases_return_their_bytes() {
        let budget = MemoryBudget::new(32 * MIB);
        let [first, second, small] = [(); 3].map(|()| budget.account());
        assert!(first.lease(25 * MIB).is_err_and(|why| why.0.contains("24 MiB")) && first.check().is_ok());
        let mut held = first.lease(24 * MIB).unwrap();
        assert!(second.lease(3 * MIB).is_err() && second.check().is_err());
        assert!(small.lease(2 * MIB).is_ok());
        held.detach();
        assert_eq!((*lock(&first.held), *lock(&budget.used)), (0, 24 * MIB));
        drop(held);
        assert_eq!(*lock(&budget.used), 0);
    }

    #[test]
    fn a_refused_response_fails_its_query_and_no_later_one() {
        let memory = SessionMemory::new(MemoryBudget::new(32 * MIB).account());
        assert!((0..9).all(|_| memory.admit(ApiKey::Fetch, 4 * MIB).is_ok()));
        assert!(memory.admit(ApiKey::Metadata, 2 * MIB).is_ok() && memory.admit(ApiKey::Metadata, MIB).is_err());
        assert!(memory.end_query().is_some_and(|error| error.status.starts_with("413")));
        assert!(memory.admit(ApiKey::Metadata, 3 * MIB).is_ok() && memory.end_query().is_none());
    }

    #[test]
    fn rows_are_charged_while_they_are_built() {
        let (memory, mut built) = (SessionMemory::new(MemoryBudget::new(32 * MIB).account()), 0);
        memory.collect_rows((0..100).inspect(|_| built += 1).map(|_| "x".repeat(MIB).into()));
        assert_eq!(built, 25);
        assert!(memory.end_query().is_some_and(|error| error.status.starts_with("413")));
        assert!(memory.collect_rows([1.into()]) == serde_json::json!([1]) && memory.end_query().is_none());
    }

    #[test]
    fn the_bound_of_a_text_covers_its_tree() {
        for item in [r#"{"":0}"#, "[[[0]]]", "0", r#""a""#, r#"{"a":{"b":[]},"c":"\n"}"#] {
            let json = format!("[{}]", [item; 33].join(","));
            assert!(tree_bytes(&serde_json::from_str(&json).unwrap()) <= tree_bytes_max(json.as_bytes()), "{item}");
        }
    }
}
