---
# Adds pgcm to the machines that lack it, and keeps its configuration and PgBouncer's template as the variables say.

- name: Let new machines join
  ansible.builtin.include_tasks: "{{ 'by_hand.yml' if pgcm_is_by_hand else 'join.yml' }}"

- name: Write PgBouncer's template
  ansible.builtin.template:
    src: pgbouncer.ini.template
    dest: /etc/pgbouncer/pgbouncer.ini.template
    owner: postgres
    group: postgres
    mode: "0640"

- name: Configure pgcm
  ansible.builtin.template:
    src: config.toml
    dest: "{{ pgcm_directory }}/config.toml"
    mode: "0644"
  register: pgcm_config

- name: Check the configuration
  ansible.builtin.command: runuser -u postgres -- pgcm check-config
  changed_when: false

- name: Start pgcm
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: "{{ 'restarted' if pgcm_config is changed else 'started' }}"
    enabled: true
  loop: "{{ ['pgcm-supervise', 'pgcm-proxy'] if inventory_hostname in groups.postgres else ['pgcm-proxy'] }}"
  throttle: 1

- name: See whether this pgcm can hand over
  ansible.builtin.stat:
    path: /usr/lib/systemd/system/pgcm-hand-over@.service
  register: pgcm_hand_over

- name: Hand over before each stop of Pacemaker
  ansible.builtin.systemd_service:
    name: pgcm-hand-over@pacemaker
    state: "{{ 'started' if pgcm_safeguards else 'stopped' }}"
    enabled: "{{ pgcm_safeguards }}"
  when: pgcm_hand_over.stat.exists and inventory_hostname in groups.postgres

- name: Wait until the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml
