//! Bounds the connections and requests of one tenant.

use std::collections::HashMap;
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;

use crate::reply::Refusal;

/// A tab has about ten watches. One whose client does not read holds about 200 kB.
const PER_TENANT: usize = 256;

#[derive(Default)]
pub struct Seats(Mutex<HashMap<String, usize>>);

/// Free again when it is dropped.
pub struct Seat(Arc<Seats>, String);

impl Seats {
    pub fn take(self: &Arc<Self>, tenant: &str) -> Result<Seat, Refusal> {
        let mut seats = self.0.lock();
        let taken = seats.entry(tenant.to_owned()).or_default();
        if *taken == PER_TENANT {
            let why = format!("you have {PER_TENANT} requests open on this dashboard: close some tabs");
            return Err(Refusal(StatusCode::TOO_MANY_REQUESTS, why));
        }
        *taken += 1;
        Ok(Seat(Arc::clone(self), tenant.to_owned()))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.0.lock().retain(|tenant, taken| {
            *taken -= usize::from(*tenant == self.1);
            *taken > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_takes_only_its_own() {
        let seats = Arc::<Seats>::default();
        let mut taken: Vec<_> = std::iter::from_fn(|| seats.take("loud").ok()).take(1000).collect();
        assert_eq!(taken.len(), PER_TENANT);
        assert!(seats.take("quiet").is_ok());
        taken.pop();
        assert!(seats.take("loud").is_ok());
        taken.clear();
        assert!(seats.0.lock().is_empty());
    }
}
