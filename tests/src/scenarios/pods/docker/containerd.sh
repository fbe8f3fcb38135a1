#!/usr/bin/dash
# Replaces the node's containerd, so that init starts Docker Engine and cri-dockerd in that service's namespaces and
# cgroups. Docker uses the image's containerd. It needs no network of its own, since pods get theirs through CNI.
dockerd --containerd=/run/containerd/containerd.sock --exec-opt=native.cgroupdriver=cgroupfs \
    --bridge=none --iptables=false --ip6tables=false --ip-forward=false --ip-masq=false --userland-proxy=false \
    --add-runtime=restricted=/usr/bin/restricted-runc --default-runtime=restricted &
{
    until docker version >/dev/null 2>&1; do sleep 0.2; done
    for archive in /usr/share/docker-images/*.tar; do docker load --input="$archive"; done
    exec cri-dockerd --streaming-bind-addr=127.0.0.1 --cni-bin-dir=/usr/lib/cni,/opt/cni/bin \
        --pod-infra-container-image=corten.local/pause:v1
} &
exec /usr/libexec/containerd "$@"
