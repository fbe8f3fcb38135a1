//! The KubeSchedulerConfiguration file: parsed strictly, validated, and turned into [`Settings`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use apimachinery::{config_file, duration};
use client::Client;
use controller::leader::ElectionConfig;
use scheduler_framework::field_error::FieldError;
use scheduler_framework::plugins;
use scheduler_framework::plugins::args::{deny_unknown_fields, number};
use scheduler_framework::profile::{EnabledPlugin, Profile};
use scheduler_framework::spec::DEFAULT_SCHEDULER_NAME;
use serde::Deserialize;
use serde_json::Value;

use crate::extender::{self, Extender};

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// Plugins of upstream that are part of the scheduler itself here, and not in [`plugins::ALL`].
const BUILT_IN_PLUGINS: [&str; 3] = ["PrioritySort", "DefaultPreemption", "DefaultBinder"];

/// The configuration file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    /// A field is unknown or invalid; the error names line and field.
    #[error("{path}: {error}")]
    Invalid { path: PathBuf, error: FieldError },
}

/// The validated configuration with instantiated plugins.
pub struct Settings {
    pub profiles: Vec<Profile>,
    /// Extenders in the order in which they are called.
    pub extenders: Vec<Extender>,
    pub pod_initial_backoff: Duration,
    pub pod_max_backoff: Duration,
}

/// The file as it is written. Some fields are accepted but have no effect here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct KubeSchedulerConfiguration {
    api_version: String,
    kind: String,
    parallelism: Option<i64>,
    /// Leader election; fields that are set override the flags.
    pub leader_election: LeaderElectionConfiguration,
    pub client_connection: ClientConnectionConfiguration,
    enable_profiling: Option<bool>,
    enable_contention_profiling: Option<bool>,
    percentage_of_nodes_to_score: Option<usize>,
    pod_initial_backoff_seconds: Option<u64>,
    pod_max_backoff_seconds: Option<u64>,
    delay_cache_until_active: Option<bool>,
    profiles: Vec<KubeSchedulerProfile>,
    extenders: Vec<ExtenderConfig>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct LeaderElectionConfiguration {
    pub leader_elect: Option<bool>,
    pub resource_name: Option<String>,
    pub resource_namespace: Option<String>,
    lease_duration: Option<String>,
    renew_deadline: Option<String>,
    retry_period: Option<String>,
    resource_lock: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ClientConnectionConfiguration {
    pub kubeconfig: Option<PathBuf>,
    accept_content_types: Option<String>,
    content_type: Option<String>,
    qps: Option<f64>,
    burst: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct KubeSchedulerProfile {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<usize>,
    plugins: BTreeMap<String, PluginSet>,
    plugin_config: Vec<PluginConfig>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginSet {
    enabled: Vec<PluginRef>,
    disabled: Vec<PluginRef>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginRef {
    name: String,
    weight: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginConfig {
    name: String,
    args: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ExtenderConfig {
    url_prefix: String,
    filter_verb: String,
    preempt_verb: String,
    prioritize_verb: String,
    weight: Option<i64>,
    bind_verb: String,
    #[serde(rename = "enableHTTPS")]
    enable_https: bool,
    tls_config: Option<extender::TlsConfig>,
    http_timeout: Option<String>,
    node_cache_capable: bool,
    managed_resources: Vec<ManagedResource>,
    ignorable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ManagedResource {
    name: String,
    ignored_by_scheduler: bool,
}

/// The keys of `plugins` in a profile. The last three are for PodGroups, which are not served.
const EXTENSION_POINTS: [&str; 16] = [
    "preEnqueue",
    "queueSort",
    "preFilter",
    "filter",
    "postFilter",
    "preScore",
    "score",
    "reserve",
    "permit",
    "preBind",
    "bind",
    "postBind",
    "multiPoint",
    "placementGenerate",
    "placementScore",
    "podGroupPostFilter",
];

/// Reads and validates the file. Without a path it returns the defaults.
///
/// # Errors
/// The file cannot be read, or a field is unknown or invalid.
pub fn read(path: Option<&Path>) -> Result<KubeSchedulerConfiguration, ConfigError> {
    let Some(path) = path else { return Ok(KubeSchedulerConfiguration::default()) };
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    parse(&text).map_err(|error| ConfigError::Invalid { path: path.to_owned(), error })
}

fn parse(text: &str) -> Result<KubeSchedulerConfiguration, FieldError> {
    let (config, lines): (KubeSchedulerConfiguration, _) = config_file::parse(text).map_err(FieldError::new)?;
    let with_line = |error: FieldError| FieldError::new(lines.place(&error.to_string()));
    validate(&config).map_err(with_line)?;
    // The results are built again in `settings`; here they only show errors early.
    profiles(&config).map_err(with_line)?;
    extenders(&config).map_err(with_line)?;
    Ok(config)
}

impl KubeSchedulerConfiguration {
    /// Instantiates plugins and extenders. The client is for extenders, which receive whole pods.
    ///
    /// # Errors
    /// A field is invalid; not possible for a configuration from [`read`].
    pub fn settings(&self, client: &Client) -> Result<Settings, FieldError> {
        let extenders = extenders(self)?;
        Ok(Settings {
            profiles: profiles(self)?,
            extenders: extenders.into_iter().map(|e| Extender::new(e, client.clone())).collect(),
            pod_initial_backoff: Duration::from_secs(self.pod_initial_backoff_seconds.unwrap_or(1)),
            pod_max_backoff: Duration::from_secs(self.pod_max_backoff_seconds.unwrap_or(10)),
        })
    }
}

fn validate(config: &KubeSchedulerConfiguration) -> Result<(), FieldError> {
    let KubeSchedulerConfiguration { api_version, kind, .. } = config;
    if api_version != API_VERSION || kind != KIND {
        return Err(FieldError::new(format!("kind: {api_version:?} {kind:?} is not {API_VERSION} {KIND}")));
    }
    let initial_backoff = config.pod_initial_backoff_seconds.unwrap_or(1);
    let max_backoff = config.pod_max_backoff_seconds.unwrap_or(10);
    if initial_backoff == 0 {
        return Err(FieldError::new("podInitialBackoffSeconds: Invalid value: 0: must be greater than 0"));
    }
    if max_backoff < initial_backoff {
        let reason = "must be greater than or equal to PodInitialBackoffSeconds";
        return Err(FieldError::new(format!("podMaxBackoffSeconds: Invalid value: {max_backoff}: {reason}")));
    }
    let percentage = [("percentageOfNodesToScore", config.percentage_of_nodes_to_score)];
    let of_profiles = config.profiles.iter();
    let of_profiles = of_profiles.map(|p| ("profiles.percentageOfNodesToScore", p.percentage_of_nodes_to_score));
    for (name, percentage) in percentage.into_iter().chain(of_profiles) {
        if let Some(percentage) = percentage.filter(|percentage| *percentage > 100) {
            return Err(FieldError::new(format!("{name}: Invalid value: {percentage}: not in valid range [0-100]")));
        }
    }
    validate_leader_election(&config.leader_election).map_err(|e| e.within("leaderElection"))
}

fn validate_leader_election(election: &LeaderElectionConfiguration) -> Result<(), FieldError> {
    let lock = election.resource_lock.as_deref().unwrap_or("leases");
    if lock != "leases" {
        let reason = "resourceLock must be \"leases\"";
        return Err(FieldError::new(format!("resourceLock: Invalid value: {lock:?}: {reason}")));
    }
    election.durations([&None; 3]).map(drop)
}

impl LeaderElectionConfiguration {
    /// Returns the lease duration, renew deadline and retry period. The flags, in that order, override the fields.
    pub fn durations(&self, [lease, renew, retry]: [&Option<String>; 3]) -> Result<ElectionConfig, FieldError> {
        let read = |name: &str, flag: &Option<String>, field: &Option<String>, default: Duration| {
            let given = flag.as_deref().or(field.as_deref()).map(duration::parse).transpose();
            let given = given.map_err(|error| FieldError::new(format!("{name}: {error}")));
            given.map(|given| given.filter(|given| !given.is_zero()).unwrap_or(default))
        };
        let default = ElectionConfig::default();
        let lease_duration = read("leaseDuration", lease, &self.lease_duration, default.lease_duration)?;
        let renew_deadline = read("renewDeadline", renew, &self.renew_deadline, default.renew_deadline)?;
        let retry_period = read("retryPeriod", retry, &self.retry_period, default.retry_period)?;
        if lease_duration <= renew_deadline || renew_deadline <= retry_period {
            let reason = "must be greater than renewDeadline, which must be greater than retryPeriod";
            return Err(FieldError::new(format!("leaseDuration: {reason}")));
        }
        Ok(ElectionConfig { lease_duration, renew_deadline, retry_period })
    }
}

fn profiles(config: &KubeSchedulerConfiguration) -> Result<Vec<Profile>, FieldError> {
    let default = [KubeSchedulerProfile::default()];
    let configured = if config.profiles.is_empty() { &default[..] } else { &config.profiles };
    let mut names = BTreeSet::new();
    let mut profiles = Vec::new();
    for (index, configured) in configured.iter().enumerate() {
        let at = |e: FieldError| e.within(format_args!("profiles[{index}]"));
        let profile = profile(configured, config.percentage_of_nodes_to_score.unwrap_or(0)).map_err(at)?;
        if !names.insert(profile.scheduler_name.clone()) {
            let name = &profile.scheduler_name;
            return Err(at(FieldError::new(format!("schedulerName: Duplicate value: {name:?}"))));
        }
        profiles.push(profile);
    }
    Ok(profiles)
}

fn profile(configured: &KubeSchedulerProfile, percentage_of_nodes: usize) -> Result<Profile, FieldError> {
    let name = configured.scheduler_name.as_deref().unwrap_or(DEFAULT_SCHEDULER_NAME);
    if name.is_empty() {
        return Err(FieldError::new("schedulerName: Required value"));
    }
    let args = plugin_args(&configured.plugin_config)?;
    let mut profile = Profile::with_args(name, &args).map_err(|e| e.within("pluginConfig"))?;
    profile.percentage_of_nodes_to_score = configured.percentage_of_nodes_to_score.unwrap_or(percentage_of_nodes);
    if let Some(args) = args.get("DefaultPreemption") {
        apply_preemption_args(&mut profile, args)
            .map_err(|e| FieldError::new(format!("pluginConfig.DefaultPreemption: {e}")))?;
    }
    let timeout = args.get("VolumeBinding").and_then(|args| args["bindTimeoutSeconds"].as_u64());
    profile.bind_timeout_seconds = timeout.unwrap_or(profile.bind_timeout_seconds);
    if let Some(args) = args.get(plugins::DYNAMIC_RESOURCES) {
        profile.device_binding_timeout = plugins::binding_timeout(args)?;
    }
    if let Some(point) = configured.plugins.keys().find(|point| !EXTENSION_POINTS.contains(&point.as_str())) {
        return Err(FieldError::new(format!("plugins: unknown field {point:?}")));
    }
    // multiPoint comes first, since specific extension points override it.
    let (multi_point, specific): (Vec<_>, Vec<_>) =
        configured.plugins.iter().partition(|(point, _)| *point == "multiPoint");
    for (point, set) in multi_point.into_iter().chain(specific) {
        apply_plugin_set(&mut profile, point, set).map_err(|e| e.within(format_args!("plugins.{point}")))?;
    }
    Ok(profile)
}

/// Collects arguments by plugin name.
fn plugin_args(configs: &[PluginConfig]) -> Result<BTreeMap<String, Value>, FieldError> {
    let mut args = BTreeMap::new();
    for (index, config) in configs.iter().enumerate() {
        if !exists(&config.name) {
            let reason = format!("pluginConfig[{index}].name: plugin {:?} does not exist", config.name);
            return Err(FieldError::new(reason));
        }
        if args.insert(config.name.clone(), config.args.clone()).is_some() {
            return Err(FieldError::new(format!("pluginConfig[{index}]: Duplicate value: {:?}", config.name)));
        }
    }
    Ok(args)
}

fn apply_preemption_args(profile: &mut Profile, args: &Value) -> Result<(), FieldError> {
    deny_unknown_fields(args, &["minCandidateNodesPercentage", "minCandidateNodesAbsolute"])?;
    let percentage = number(args, "minCandidateNodesPercentage", 10, 0..=100)?;
    let absolute = number(args, "minCandidateNodesAbsolute", 100, 0..=i64::MAX)?;
    if percentage == 0 && absolute == 0 {
        return Err(FieldError::new("minCandidateNodesPercentage and minCandidateNodesAbsolute cannot both be zero"));
    }
    profile.min_candidate_nodes_percentage = usize::try_from(percentage).unwrap_or(0);
    profile.min_candidate_nodes_absolute = usize::try_from(absolute).unwrap_or(0);
    Ok(())
}

fn exists(plugin: &str) -> bool {
    BUILT_IN_PLUGINS.contains(&plugin) || plugins::ALL.iter().any(|entry| entry.name == plugin)
}

/// Disables and enables plugins at an extension point, in this order.
fn apply_plugin_set(profile: &mut Profile, point: &str, set: &PluginSet) -> Result<(), FieldError> {
    for (list, plugins) in [("disabled", &set.disabled), ("enabled", &set.enabled)] {
        let enable = list == "enabled";
        for (index, plugin) in plugins.iter().enumerate() {
            let is_wildcard = !enable && plugin.name == "*";
            if !is_wildcard && !exists(&plugin.name) {
                let reason = format!("{list}[{index}].name: plugin {:?} does not exist", plugin.name);
                return Err(FieldError::new(reason));
            }
            if !enable && (point == "queueSort" || point == "bind") && set.enabled.is_empty() {
                return Err(FieldError::new(format!("{list}[{index}]: at least one plugin is needed here")));
            }
            if enable && plugin.weight.is_some_and(|weight| weight < 0) {
                return Err(FieldError::new(format!("{list}[{index}].weight: Invalid value: must not be negative")));
            }
            if (is_wildcard || plugin.name == "DefaultPreemption") && matches!(point, "multiPoint" | "postFilter") {
                profile.preempts = enable;
            }
            let is_named = |enabled: &&mut EnabledPlugin| is_wildcard || enabled.plugin.name() == plugin.name;
            profile.plugins.iter_mut().filter(is_named).for_each(|p| switch(p, point, enable, plugin.weight));
        }
    }
    Ok(())
}

/// Enables or disables a plugin at one extension point.
fn switch(plugin: &mut EnabledPlugin, point: &str, enable: bool, weight: Option<i64>) {
    let entry = plugins::ALL.iter().find(|entry| entry.name == plugin.plugin.name());
    let default_weight = entry.map_or(0, |entry| entry.weight);
    if matches!(point, "multiPoint" | "filter" | "preFilter") {
        plugin.filters = enable;
    }
    if matches!(point, "multiPoint" | "score" | "preScore") {
        plugin.scores = enable && default_weight > 0;
        if enable {
            // Without a weight, multiPoint uses the plugin's default and the specific extension points use 1.
            let fallback = if point == "multiPoint" { default_weight } else { default_weight.min(1) };
            plugin.weight = weight.filter(|weight| *weight > 0).unwrap_or(fallback);
        }
    }
}

fn extenders(config: &KubeSchedulerConfiguration) -> Result<Vec<extender::Settings>, FieldError> {
    let mut extenders = Vec::new();
    for (index, configured) in config.extenders.iter().enumerate() {
        let binds = |extender: &ExtenderConfig| !extender.bind_verb.is_empty();
        let is_second_binder = binds(configured) && config.extenders[..index].iter().any(binds);
        let extender = if is_second_binder {
            Err(FieldError::new("bindVerb: only one extender can implement bind"))
        } else {
            extender(configured)
        };
        extenders.push(extender.map_err(|e| e.within(format_args!("extenders[{index}]")))?);
    }
    Ok(extenders)
}

fn extender(configured: &ExtenderConfig) -> Result<extender::Settings, FieldError> {
    if !["http://", "https://"].iter().any(|scheme| configured.url_prefix.starts_with(scheme)) {
        return Err(FieldError::new("urlPrefix: must begin with http:// or https://"));
    }
    if !configured.preempt_verb.is_empty() {
        return Err(FieldError::new("preemptVerb: not supported"));
    }
    if !configured.node_cache_capable {
        return Err(FieldError::new("nodeCacheCapable: only true is supported: nodes are sent by name"));
    }
    if configured.managed_resources.iter().any(|resource| resource.ignored_by_scheduler) {
        let reason = "set NodeResourcesFit's ignoredResources instead";
        return Err(FieldError::new(format!("managedResources.ignoredByScheduler: {reason}")));
    }
    if !configured.prioritize_verb.is_empty() && configured.weight.is_none_or(|weight| weight <= 0) {
        return Err(FieldError::new("weight: Invalid value: must have a positive weight applied to it"));
    }
    let timeout = configured.http_timeout.as_deref().map(duration::parse).transpose();
    Ok(extender::Settings {
        url_prefix: configured.url_prefix.clone(),
        http: configured.tls_config.clone().unwrap_or_default().client(configured.enable_https)?,
        filter_verb: configured.filter_verb.clone(),
        prioritize_verb: configured.prioritize_verb.clone(),
        bind_verb: configured.bind_verb.clone(),
        weight: configured.weight.unwrap_or(1),
        http_timeout: timeout.map_err(|e| FieldError::new(format!("httpTimeout: {e}")))?,
        ignorable: configured.ignorable,
        managed_resources: configured.managed_resources.iter().map(|r| r.name.clone()).collect(),
    })
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
