---
# What several files need.

pgcm_machines: "{{ groups.postgres + groups.applications | default([]) }}"
# More members would make etcd slower.
pgcm_etcd_members: "{{ groups.postgres[:3] }}"
pgcm_data: /var/lib/postgresql/{{ pgcm_postgres_version }}/main
pgcm_configuration: /etc/postgresql/{{ pgcm_postgres_version }}/main
pgcm_directory: /etc/pgsql-cluster-manager
pgcm_joined: "{{ groups.pgcm_has_joined | default([]) }}"
pgcm_promoted: "{{ pgcm_located.stdout | regex_findall('([^ ]+) Promoted') | first }}"
# The node that signs certificates.
pgcm_signer: "{{ groups.pgcm_has_ca | default(groups.postgres) | first }}"
# See tasks/by_hand.yml.
pgcm_is_by_hand: "{{ groups.pgcm_has_certificate is defined and groups.pgcm_has_record is not defined }}"
# The configuration of pgcm, without pgcm_settings.
pgcm_default_settings:
  etcd:
    endpoints: "{{ pgcm_etcd_members | map('regex_replace', '(.+)', 'http://\\1:2379') | list }}"
    namespace: /postgres
  api: "{{ {'ca-directory': pgcm_directory + '/ca'} if inventory_hostname == pgcm_signer and not pgcm_is_by_hand else {} }}"
  failover: "{{ {'expected-agents': groups.postgres | map('regex_replace', '$', '/supervise') | list
    + pgcm_machines | map('regex_replace', '$', '/proxy') | list} if pgcm_is_by_hand else {} }}"
pgcm_safeguard_settings:
  proxy:
    hold-without-primary: 50s
  failover:
    hold-for-manager: true
