# Consul on the three Postgres nodes, for --store consul and for the layout of that name.
# shellcheck shell=bash

# write_consul_files NODE TREE SETTINGS: a server, with more settings in JSON. By default Consul would take the vote
# from a server that was away, and the next failure soon after would leave no majority.
write_consul_files() {
  install -D -m 0644 /dev/stdin "$2/etc/consul.d/server.json" << END
{
  "server": true, "bootstrap_expect": 3, "data_dir": "/var/lib/consul", "disable_update_check": true,
  "bind_addr": "$(address "$1")", "client_addr": "0.0.0.0", "performance": {"raft_multiplier": 1},
  "autopilot": {"cleanup_dead_servers": false},
  "retry_join": ["$(address pg01)", "$(address pg02)", "$(address pg03)"], "retry_interval": "1s"${3:+, $3}
}
END
  install -D -m 0644 "$root/docker/seeds/consul.service" "$2/etc/systemd/system/consul.service"
  install -D "$programs/bin/consul" "$2/var/opt/consul"
}

start_consul() {
  in_node "$1" sh -ec '[ -L /usr/local/bin/consul ] || ln -s /var/opt/consul /usr/local/bin/
    systemctl enable --quiet --now consul'
}

# Prints the store of the playground, which need not run.
existing_store() {
  if docker cp "$(container pg01):/etc/consul.d" - > /dev/null 2>&1; then echo consul; else echo etcd; fi
}
