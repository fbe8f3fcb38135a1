//! Reads the commands that `cortenctl health` names, and chooses among them as an administrator would who knows which
//! volume the application has last used.

/// A command of a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// The program and its arguments.
    pub words: Vec<String>,
    pub volume: String,
    /// The claim that gets the volume, as `NAMESPACE/NAME`. It is `None` if the volume is set aside or deleted.
    pub claim: Option<String>,
}

/// Lists the commands that keep the present data. A restore of a backup is none of them.
pub fn parse(warnings: &str) -> Vec<Remedy> {
    let mut remedies: Vec<Remedy> = Vec::new();
    let remedy = |words: &[&str], volume: &str, claim: Option<&str>| Remedy {
        words: words.iter().map(|word| word.trim_matches('\'').to_owned()).collect(),
        volume: volume.to_owned(),
        claim: claim.map(str::to_owned),
    };
    for quoted in warnings.split('`').skip(1).step_by(2) {
        let words: Vec<&str> = quoted.split(' ').collect();
        match words[..] {
            ["cortenctl", "volumes", _, claim, "--volume", volume] => {
                remedies.push(remedy(&words, volume, Some(claim)));
            }
            ["kubectl", "patch" | "delete", "localvolume", volume, ..] => remedies.push(remedy(&words, volume, None)),
            // This offers another volume for the preceding command.
            ["--volume", volume] => {
                let Some(mut other) = remedies.last().cloned() else { continue };
                other.words.pop();
                other.words.push(volume.to_owned());
                remedies.push(Remedy { volume: volume.to_owned(), ..other });
            }
            _ => {}
        }
    }
    for rest in warnings.split("delete the PVC and LocalVolume ").skip(1) {
        let volume = rest.split([';', '\n']).next().unwrap_or_default();
        remedies.push(remedy(&["kubectl", "delete", "localvolume", volume, "--wait=false"], volume, None));
    }
    remedies
}

/// What the administrator knows of a claim.
#[derive(Debug)]
pub struct Situation {
    /// `NAMESPACE/NAME`.
    pub claim: String,
    /// The volume that has received the last acknowledged record.
    pub newest: String,
    /// The volume that the claim has now, or an empty string.
    pub bound: String,
    /// True if the claim's pod runs, or has been refused its volume. Until then it may still start on wrong data, which
    /// a remedy must not hide.
    pub has_pod_tried: bool,
}

/// Returns the next command to run. Other volumes are set aside only once each claim has its newest volume.
pub fn choose<'a>(remedies: &'a [Remedy], claims: &[Situation]) -> Option<&'a Remedy> {
    let binding = |it: &Situation| {
        let binds = |remedy: &&Remedy| remedy.claim.as_ref() == Some(&it.claim) && remedy.volume == it.newest;
        remedies.iter().find(binds).filter(|_| it.has_pod_tried)
    };
    let misbound: Vec<&Situation> = claims.iter().filter(|it| it.bound != it.newest).collect();
    if !misbound.is_empty() {
        return misbound.into_iter().find_map(binding);
    }
    let discards = |remedy: &&Remedy| remedy.claim.is_none() && claims.iter().all(|it| it.newest != remedy.volume);
    remedies.iter().find(discards).or_else(|| claims.iter().find_map(binding))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claim_gets_its_newest_volume_before_others_are_set_aside() {
        let replaced = "run `cortenctl volumes bind n/c --volume new`, or use `--volume old` if you aborted that; if \
                        the PVC has the right volume, run `kubectl patch localvolume old -p '{}'`";
        let lost = "`cortenctl volumes undelete n/c --volume old` brings it back; otherwise run `cortenctl volumes \
                    restore n/c`, or delete the PVC and LocalVolume old; the backup has failed";
        for (warnings, newest, bound, has_pod_tried, expected) in [
            (replaced, "new", "old", true, "cortenctl volumes bind n/c --volume new"),
            (replaced, "new", "old", false, ""),
            (replaced, "old", "", true, "cortenctl volumes bind n/c --volume old"),
            (replaced, "old", "old", true, "cortenctl volumes bind n/c --volume old"),
            (replaced, "new", "new", true, "kubectl patch localvolume old -p {}"),
            (replaced, "unnamed", "old", true, ""),
            (lost, "old", "old", true, "cortenctl volumes undelete n/c --volume old"),
            (lost, "new", "new", true, "kubectl delete localvolume old --wait=false"),
            (lost, "new", "old", true, ""),
        ] {
            let claim = Situation { claim: "n/c".into(), newest: newest.into(), bound: bound.into(), has_pod_tried };
            let chosen = choose(&parse(warnings), &[claim]).map(|remedy| remedy.words.join(" "));
            assert_eq!(chosen.unwrap_or_default(), expected, "{newest} {bound}: {warnings}");
        }
    }
}
