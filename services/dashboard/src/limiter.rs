//! Limits how many connections and requests one tenant may have open, so that no tenant can exhaust the dashboard's
//! memory. A tenant is a user, or all service accounts of a namespace.

use std::collections::HashMap;
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;

use crate::reply::HttpError;

/// The most permits that one tenant may hold. For scale, a browser tab has about ten watches, and a watch whose client
/// has stopped reading holds about 200 kB.
const PER_TENANT: usize = 256;

#[derive(Default)]
pub struct TenantLimiter {
    /// The number of permits that each tenant holds. A tenant without any has no entry.
    in_use: Mutex<HashMap<String, usize>>,
}

/// Counts against a tenant's limit until it is dropped.
pub struct Permit {
    limiter: Arc<TenantLimiter>,
    tenant: String,
}

impl TenantLimiter {
    /// Takes a permit, or fails with the status 429 if the tenant is at its limit.
    pub fn acquire(self: &Arc<Self>, tenant: &str) -> Result<Permit, HttpError> {
        let mut in_use = self.in_use.lock();
        let taken = in_use.entry(tenant.to_owned()).or_default();
        if *taken == PER_TENANT {
            let reason = format!("you have {PER_TENANT} requests open on this dashboard: close some tabs");
            return Err(HttpError::new(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        *taken += 1;
        Ok(Permit { limiter: Arc::clone(self), tenant: tenant.to_owned() })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut in_use = self.limiter.in_use.lock();
        let Some(taken) = in_use.get_mut(&self.tenant) else { return };
        *taken -= 1;
        if *taken == 0 {
            in_use.remove(&self.tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_at_its_limit_does_not_affect_others() {
        let limiter = Arc::<TenantLimiter>::default();
        let mut taken: Vec<_> = std::iter::from_fn(|| limiter.acquire("loud").ok()).take(1000).collect();
        assert_eq!(taken.len(), PER_TENANT);
        assert!(limiter.acquire("quiet").is_ok());
        taken.pop();
        assert!(limiter.acquire("loud").is_ok());
        taken.clear();
        assert!(limiter.in_use.lock().is_empty());
    }
}
