# What the playground changes in the chart.
images: {pullPolicy: Never}
pooler:
  readers: 1
  drainSeconds: 20
  resources: {requests: {cpu: 10m}}
postgres:
  resources: {requests: {cpu: 100m}}
# The node lacks the capability SYS_PTRACE. So `kubectl exec` can enter only a container whose first process is root's.
# The entrypoints then change to the usual user.
securityContext:
  runAsNonRoot: false
  runAsUser: 0
  runAsGroup: 0
  capabilities: {add: [SETUID, SETGID, KILL, DAC_OVERRIDE]}
