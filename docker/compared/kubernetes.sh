# What both ways in Kubernetes have in common: the StatefulSet `theirs`, with Patroni's default timing.
# shellcheck shell=bash disable=SC2034
. docker/lib/pods.sh
export PGCM_STATEFULSET=theirs
restart='kubectl rollout restart statefulset/theirs && kubectl rollout status --timeout 300s statefulset/theirs'
# Patroni needs a run of its loop until it would promote a standby that has returned.
kubectl patch statefulset theirs --patch '{"spec": {"minReadySeconds": 12}}'
