#!/usr/bin/dash
# A host without CAP_SYS_RESOURCE cannot set a negative OOM score, which cri-dockerd gives to every sandbox. Docker has
# no counterpart of containerd's restrict_oom_score_adj, so this edits the bundle, which is the working directory.
case " $* " in
*" create "*) sed --in-place 's/"oomScoreAdj":-[0-9]*/"oomScoreAdj":0/' config.json ;;
esac
exec runc "$@"
