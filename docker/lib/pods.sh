# What the tests do in the playground of --kubernetes. They run in the root of the checkout.
# shellcheck shell=bash
# shellcheck source=docker/lib/common.sh
. docker/lib/common.sh
# shellcheck source=docker/lib/kubernetes.sh
. docker/lib/kubernetes.sh
# shellcheck source=docker/lib/patroni.sh
. docker/lib/patroni.sh
# shellcheck source=docker/lib/suite.sh
. docker/lib/suite.sh
# shellcheck disable=SC2034 # for those files
root=$PWD cluster=$PGCM_CLUSTER

# install_for_theirs OPTION…: installs the release `old`, for the StatefulSet `theirs`.
install_for_theirs() {
  install_chart old --set existing.serviceAccount=theirs,existing.container=patroni,existing.uid=1000 \
    --set pooler.userlistSecret=old-passwords,pooler.writers=1,pooler.resources.requests.cpu=100m "$@"
}

install_their_hook() {
  LIMITS=5 eventually is_whole old theirs
  kubectl exec theirs-0 --container pgcm -- pgcm stop-hook install
  # Each member reads it in the next run of its loop.
  sleep 10
}

# Adds pgcm to that StatefulSet, as the chart says.
add_pgcm_to_theirs() {
  install_for_theirs --set existing.socketPath=/sockets,existing.socketVolume=sockets
  [ -z "$(kubectl get deployments --selector pooler --output name)" ] || kubectl scale deployments --selector pooler --replicas 0
  kubectl get configmap old-patch --output 'jsonpath={.data.patch}' | kubectl patch statefulset theirs --patch-file /dev/stdin
  install_their_hook
}

# Leads the clients of app01 to the PgBouncers of this Deployment.
serve_app01() { kubectl expose deployment "$1" --name app01 --port 6432; }

# Gives the release `demo` what the machines have: four proxies, a known password, and app01 for commands.
imitate_machines() {
  kubectl scale deployment/demo-readers --replicas 2
  serve_app01 demo-writers
  in_node kubernetes psql -Xqc "ALTER ROLE app PASSWORD 'app'" "$(release_url demo writers)"
  kubectl get statefulset demo-postgres --output json | in_node kubernetes jq '.spec.template.spec
    | .containers = (.initContainers | map(del(.restartPolicy, .securityContext) + {name: "app01", args: ["sleep", "inf"]}))
    | del(.initContainers) | .securityContext.runAsUser = 0 | .volumes += [{name: "data", emptyDir: {}}]
    | {apiVersion: "v1", kind: "Pod", metadata: {name: "app01"}, spec: .}' | kubectl create --filename -
  kubectl wait --for condition=Ready --timeout 60s pod/app01
}

# run_on_node PROGRAM RESULTS ARGUMENT…: runs ignored tests of a test PROGRAM on the node, which alone reaches the pods.
# Then it fetches the directory RESULTS. Set PGCM_STATEFULSET first.
run_on_node() {
  local file variable status=0 options=()
  file=$(build --test "$1" 2>&1 | sed -n 's/^ *Executable .*(\(.*\))$/\1/p')
  [ -n "$file" ] || fail "the test program $1 does not build"
  in_node kubernetes install /dev/stdin "/root/$1" < "$file"
  for variable in "${!PGCM_@}" ROUNDS SEED FAULTS LENGTH BROKEN N COMPARED ABOUT MOVE RESTART; do options+=(--env "$variable"); done
  docker exec "${options[@]}" "$(container kubernetes)" "/root/$1" --ignored --nocapture "${@:3}" || status=$?
  in_node kubernetes tar --create --directory "$(pwd -P)" "$2" | tar --extract
  return "$status"
}
