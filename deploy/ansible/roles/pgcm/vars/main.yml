---
# What several files need.

pgcm_machines: "{{ groups.postgres + groups.applications | default([]) }}"
# More members would make etcd slower.
pgcm_etcd_members: "{{ groups.postgres[:3] }}"
pgcm_data: /var/lib/postgresql/{{ pgcm_postgres_version }}/main
pgcm_configuration: /etc/postgresql/{{ pgcm_postgres_version }}/main
# The configuration of pgcm, without pgcm_settings.
pgcm_default_settings:
  etcd:
    endpoints: "{{ pgcm_etcd_members | map('regex_replace', '(.+)', 'http://\\1:2379') | list }}"
  failover:
    expected-agents: "{{ groups.postgres | map('regex_replace', '$', '/supervise') | list
      + pgcm_machines | map('regex_replace', '$', '/proxy') | list }}"
pgcm_safeguard_settings:
  proxy:
    hold-without-primary: 50s
  failover:
    hold-for-manager: true
