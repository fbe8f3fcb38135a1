use super::*;

fn parse(text: &str) -> Result<Vec<Profile>, FieldError> {
    let config = super::parse(&format!("apiVersion: {API_VERSION}\nkind: {KIND}\n{text}"))?;
    profiles(&config)
}

fn plugin<'p>(profile: &'p Profile, name: &str) -> &'p EnabledPlugin {
    profile.plugins.iter().find(|enabled| enabled.plugin.name() == name).unwrap()
}

#[test]
fn errors_name_the_field() {
    let cases = [
        ("profile: []", "line 3: profile: unknown field"),
        ("podInitialBackoffSeconds: 0", "podInitialBackoffSeconds"),
        ("podInitialBackoffSeconds: 5\npodMaxBackoffSeconds: 1", "line 4: podMaxBackoffSeconds"),
        ("percentageOfNodesToScore: 101", "percentageOfNodesToScore"),
        ("leaderElection: {leaseDuration: 1s}", "leaderElection.leaseDuration"),
        (
            "profiles: [{schedulerName: a}, {schedulerName: a}]",
            "line 3: profiles[1].schedulerName: Duplicate value: \"a\"",
        ),
        ("profiles: [{plugins: {filters: {}}}]", "profiles[0].plugins: unknown field \"filters\""),
        (
            "profiles: [{plugins: {score: {enabled: [{name: Luck}]}}}]",
            "profiles[0].plugins.score.enabled[0].name: plugin \"Luck\" does not exist",
        ),
        ("profiles: [{plugins: {score: {enabled: [{nam: Luck}]}}}]", "nam"),
        (
            "profiles: [{pluginConfig: [{name: InterPodAffinity, args: {hardPodAffinityWeight: 101}}]}]",
            "profiles[0].pluginConfig.InterPodAffinity: hardPodAffinityWeight: Invalid value: 101: not in valid range [0-100]",
        ),
        ("profiles: [{pluginConfig: [{name: DynamicResources, args: {bindingTimeout: 1ms}}]}]", "at least 1 second"),
        ("profiles: [{pluginConfig: [{name: VolumeBinding, args: {shape: [{score: 11}]}}]}]", "shape[0].score"),
        ("profiles: [{plugins: {placementScore: {enabled: [{name: Luck}]}}}]", "placementScore.enabled[0].name"),
        ("profiles: [{pluginConfig: [{name: DynamicResources, args: {filterTimeout: 1s}}]}]", "limited in steps"),
        ("profiles: [{plugins: {bind: {disabled: [{name: '*'}]}}}]", "plugins.bind.disabled[0]"),
        ("extenders: [{urlPrefix: 'ftp://x', nodeCacheCapable: true}]", "extenders[0].urlPrefix"),
        ("extenders: [{urlPrefix: 'http://x', preemptVerb: p, nodeCacheCapable: true}]", "extenders[0].preemptVerb"),
        (
            "extenders: [{urlPrefix: 'http://x', bindVerb: b, nodeCacheCapable: true}, {urlPrefix: 'http://y', bindVerb: b}]",
            "extenders[1].bindVerb",
        ),
    ];
    for (text, expected) in cases {
        let error = parse(text).err().map(|e| e.to_string()).unwrap_or_default();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn plugins_are_enabled_and_weighted() {
    let profiles = parse(
        "profiles:\n- schedulerName: bins\n  plugins:\n    multiPoint: {disabled: [{name: ImageLocality}, {name: DefaultPreemption}]}\n    \
         score: {disabled: [{name: '*'}], enabled: [{name: NodeResourcesFit, weight: 7}]}\n    \
         filter: {disabled: [{name: NodePorts}]}\n- schedulerName: default-scheduler\n",
    )
    .unwrap();
    let [bins, default] = &profiles[..] else { panic!("two profiles") };
    assert!(!plugin(bins, "ImageLocality").scores && !bins.preempts && !plugin(bins, "NodePorts").filters);
    assert!(!plugin(bins, "TaintToleration").scores && plugin(bins, "TaintToleration").filters);
    assert_eq!((plugin(bins, "NodeResourcesFit").scores, plugin(bins, "NodeResourcesFit").weight), (true, 7));
    assert!(default.preempts && plugin(default, "ImageLocality").scores);
    assert_eq!(plugin(default, "TaintToleration").weight, 3);
}

#[test]
fn the_default_profile_has_all_plugins() {
    let profiles = profiles(&KubeSchedulerConfiguration::default()).unwrap();
    assert_eq!(profiles.len(), 1);
    assert_eq!(profiles[0].scheduler_name, DEFAULT_SCHEDULER_NAME);
    assert_eq!(profiles[0].plugins.len(), plugins::ALL.len());
}
