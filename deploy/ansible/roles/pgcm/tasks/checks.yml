---
# Finds mistakes before anything is changed.

- name: Check the machine
  ansible.builtin.assert:
    quiet: true
    that:
      - ansible_facts.distribution == 'Debian'
      - ansible_facts.distribution_major_version in ['12', '13']
    fail_msg: This playbook is for Debian 12 and 13, not for {{ ansible_facts.distribution }} {{ ansible_facts.distribution_version }}.

- name: Check the name of the machine
  ansible.builtin.assert:
    quiet: true
    that: ansible_facts.nodename == inventory_hostname
    fail_msg: >-
      This machine calls itself {{ ansible_facts.nodename }}. Use that name in the inventory, or run there:
      hostnamectl hostname {{ inventory_hostname }}

- name: Check the addresses
  ansible.builtin.assert:
    quiet: true
    that: pgcm_address | default(ansible_host) is match('[0-9a-f.:]+$')
    fail_msg: Set ansible_host or pgcm_address to the IP address at which the other machines reach {{ inventory_hostname }}.

- name: Check the package
  ansible.builtin.assert:
    quiet: true
    that: pgcm_package is file
    fail_msg: >-
      pgcm_package is '{{ pgcm_package }}', and there is no such file. Run `make package`, or set pgcm_package to the path
      of the deb on the machine where ansible-playbook runs.
  run_once: true

- name: Check the ids of the nodes
  ansible.builtin.assert:
    quiet: true
    that: groups.postgres | map('extract', hostvars, 'pgcm_node_id') | unique | length == groups.postgres | length
    fail_msg: Give each Postgres node in the inventory a pgcm_node_id of its own, and never change it.
  run_once: true

- name: Check that fencing is not the example
  ansible.builtin.assert:
    quiet: true
    that: pgcm_without_fencing | bool or 'example.com' not in pgcm_fencing | default('')
    fail_msg: >-
      pgcm_fencing is still the example. Write your fencing devices into inventory.yml, and their password into
      pgcm_fencing_password. To try pgcm without fencing, set pgcm_without_fencing: true.
  run_once: true

- name: Check fencing
  ansible.builtin.assert:
    quiet: true
    that: >-
      pgcm_without_fencing | bool
      or groups.postgres | map('extract', hostvars, 'pgcm_fencing') | select('defined') | length == groups.postgres | length
    fail_msg: >-
      There is no fencing device: set pgcm_fencing for every Postgres node, as in inventory.yml. If a node hangs or is
      cut off, the others must be able to switch it off before a standby takes over. Otherwise two primaries could accept
      writes. To try pgcm without fencing, set pgcm_without_fencing: true.
  run_once: true

- name: See what the machine has of pgcm
  ansible.builtin.shell:
    cmd: |
      ls {{ pgcm_directory }}/ca/ca.key {{ pgcm_directory }}/tls/host.pem /etc/pgbouncer/pgbouncer.ini.template
      ls {{ pgcm_directory }}/joined.json && grep -o '"is_complete": *true' {{ pgcm_directory }}/joined.json
  register: pgcm_files
  changed_when: false
  failed_when: false
  check_mode: false

- name: Group the machines by that
  ansible.builtin.group_by:
    key: "{{ item.key }}"
  loop: "{{ {'pgcm_has_joined': 'is_complete', 'pgcm_has_record': 'joined.json', 'pgcm_has_ca': 'ca.key',
    'pgcm_has_certificate': 'host.pem'} | dict2items }}"
  when: item.value in pgcm_files.stdout
  changed_when: false

- name: Check that there is a database
  ansible.builtin.assert:
    quiet: true
    that: pgcm_databases != [] or pgcm_is_by_hand
    fail_msg: pgcm_databases is empty, so PgBouncer would serve nobody. Name a database, as in inventory.yml.
  run_once: true

- name: Check that one node has the CA
  ansible.builtin.assert:
    quiet: true
    that: groups.pgcm_has_ca | default([]) | length == 1
    fail_msg: >-
      Exactly one node must have {{ pgcm_directory }}/ca, but these have it: {{ groups.pgcm_has_ca | default([]) }}. If that
      machine was replaced, put your backup of the directory there. Without a backup, run `pgcm leave NAME` for it on
      another node, and then `pgcm leave` on each remaining machine.
  when: pgcm_joined != []
  run_once: true
