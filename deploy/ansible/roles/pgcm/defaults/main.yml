---
# The variables that you can set in your inventory, and their defaults.

# The deb of pgcm, on the machine where ansible-playbook runs. The default is the one that `make package` writes.
pgcm_package: "{{ query('ansible.builtin.fileglob', playbook_dir + '/../../target/packages/pgcm_*.deb') | first | default('') }}"

# Fencing, see pgcm_fencing in inventory.yml. With true Pacemaker uses no fencing. Only for tests: if a node hangs or is
# cut off, the cluster may stop or lose commits.
pgcm_without_fencing: false
# The Debian packages with the fence agent.
pgcm_fencing_packages: ["{{ 'fence-agents' if ansible_facts.distribution_major_version == '12' else 'fence-agents-ipmilan' }}"]
# The playbook writes it to /etc/pacemaker/ipmi-password on all Postgres nodes. Empty: it does not touch this file.
pgcm_fencing_password: ""

# Databases of the application: name, user, password. What does not exist is created. Passwords that exist are kept.
pgcm_databases: []
# The networks from which Postgres accepts connections. samenet is every network that the node is in.
pgcm_networks: [samenet]

# The default is the version in the Debian release. For another one, first add its repository (apt.postgresql.org) on
# all Postgres nodes. Do not change it later.
pgcm_postgres_version: "{{ '15' if ansible_facts.distribution_major_version == '12' else '17' }}"
# Options for initdb. Only for new clusters. A promotion copies a WAL segment: with less than 16 MB it is faster.
pgcm_initdb_options: [--locale=C.UTF-8, --encoding=UTF8]
# Settings of Postgres, for example { shared_buffers: 8GB, max_connections: 200 }.
pgcm_postgres_settings: {}
# More parameters of the resource agent, for example rep_mode=quorum.
pgcm_resource_parameters: ""

# More settings of PgBouncer, for example { default_pool_size: 50 }.
pgcm_pgbouncer_settings: {}
# The safeguards of docs/guides/maintenance.md: clients wait for a new primary, and a node hands over before it stops.
pgcm_safeguards: true
# More settings of pgcm, for example { failover: { pause-expiry: 20s } }.
pgcm_settings: {}
# More lines at the end of pgcm's configuration, for example sections [[events]] and [[proxy.templates]].
pgcm_more_configuration: ""
# More sections of corosync.conf.
pgcm_corosync_sections: ""
