#!/usr/bin/dash
# Replaces the node's kubelet, because a machine configuration cannot select cri-dockerd. The last flag counts.
exec corten kubelet "$@" --container-runtime-endpoint=unix:///run/cri-dockerd.sock
