//! Allocates cluster IPs and node ports for Services. It runs at the end of admission because allocation writes to the
//! store, which must be the last step before the Service is written.

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::allocator;
use crate::context::Context;
use api_resources::strategy::service::SERVICE;

/// Not a plugin upstream, where the Service registry allocates.
pub struct ServiceAddresses;

impl Plugin for ServiceAddresses {
    fn name(&self) -> &'static str {
        "ServiceAddresses"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.is("", "services") {
                return Ok(());
            }
            // The handler prepares the object again later; preparation is idempotent.
            let errors = match (request.operation, request.old) {
                (Operation::Create, _) => {
                    SERVICE.prepare_for_create(&cx.for_strategy(), request.object)?;
                    SERVICE.validate_create(request.object)
                }
                (Operation::Update, Some(old)) => {
                    SERVICE.prepare_for_update(&cx.for_strategy(), None, request.object, old)?;
                    SERVICE.validate_update(None, request.object, old)
                }
                _ => return Ok(()),
            };
            // Allocate nothing for an invalid Service. The handler reports the errors.
            if errors.is_empty() {
                allocator::assign(&cx.for_allocator(), request.object, request.old).await
            } else {
                Ok(())
            }
        })
    }
}
