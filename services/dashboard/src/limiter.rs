//! Bounds the connections and requests of one tenant.

use std::collections::HashMap;
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;

use crate::reply::HttpError;

/// A tab has about ten watches. One whose client does not read holds about 200 kB.
const PER_TENANT: usize = 256;

#[derive(Default)]
pub struct TenantLimiter(Mutex<HashMap<String, usize>>);

/// Free again when it is dropped.
pub struct Permit(Arc<TenantLimiter>, String);

impl TenantLimiter {
    pub fn take(self: &Arc<Self>, tenant: &str) -> Result<Permit, HttpError> {
        let mut limiter = self.0.lock();
        let taken = limiter.entry(tenant.to_owned()).or_default();
        if *taken == PER_TENANT {
            let reason = format!("you have {PER_TENANT} requests open on this dashboard: close some tabs");
            return Err(HttpError(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        *taken += 1;
        Ok(Permit(Arc::clone(self), tenant.to_owned()))
    }
}

impl Drop for Permit {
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
        let limiter = Arc::<TenantLimiter>::default();
        let mut taken: Vec<_> = std::iter::from_fn(|| limiter.take("loud").ok()).take(1000).collect();
        assert_eq!(taken.len(), PER_TENANT);
        assert!(limiter.take("quiet").is_ok());
        taken.pop();
        assert!(limiter.take("loud").is_ok());
        taken.clear();
        assert!(limiter.0.lock().is_empty());
    }
}
