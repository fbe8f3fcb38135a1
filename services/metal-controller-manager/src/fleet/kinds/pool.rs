//! The kind MachinePool; see `machine_pool.yaml`.

use std::time::Duration;

use apimachinery::selector::LabelSelector;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;

use super::{Condition, Metadata, Reason, reason};

#[derive(Clone, Debug)]
pub struct Pool {
    pub metadata: Metadata,
    pub selector: LabelSelector,
    /// The policy, or why there is none.
    pub repair: Result<Repair, Reason>,
    pub status: PoolStatus,
}

#[derive(Deserialize)]
struct Spec {
    repair: Option<Repair>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Repair {
    #[serde(deserialize_with = "duration")]
    pub after: Duration,
    pub max_unhealthy: Value,
    pub retries: u32,
}

fn duration<'de, D: Deserializer<'de>>(source: D) -> Result<Duration, D::Error> {
    apimachinery::duration::parse(&String::deserialize(source)?).map_err(de::Error::custom)
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct PoolStatus {
    pub machines: i64,
    pub unhealthy: i64,
    pub conditions: Vec<Condition>,
}

impl From<&Value> for Pool {
    fn from(object: &Value) -> Self {
        let selector = LabelSelector::from_object(&object["spec"]["selector"]);
        let repair = match (&selector, Spec::deserialize(&object["spec"])) {
            (Err(error), _) => Err(reason("Invalid", format!("spec.selector: {error}"))),
            (_, Err(error)) => Err(reason("Invalid", format!("spec.repair: {error}"))),
            (_, Ok(spec)) => spec.repair.ok_or_else(|| reason("NoPolicy", "the pool has no spec.repair")),
        };
        Self {
            metadata: object.into(),
            selector: selector.unwrap_or_else(|_| LabelSelector::nothing()),
            repair,
            status: PoolStatus::deserialize(&object["status"]).unwrap_or_default(),
        }
    }
}
