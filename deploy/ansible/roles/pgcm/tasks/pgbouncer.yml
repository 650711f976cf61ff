---
# PgBouncer reads pgbouncer.ini. pgcm writes that file from the template, for the present primary.

- name: Read the secrets of the users from Postgres
  ansible.builtin.command:
    cmd: runuser -u postgres -- psql -XAt
    stdin: |
      SELECT format('"%s" "%s"', rolname, rolpassword) FROM pg_authid
          WHERE rolname IN ('{{ pgcm_databases | map(attribute='user') | join("', '") }}') ORDER BY rolname;
  register: pgcm_users
  # Pacemaker may be starting Postgres.
  until: pgcm_users.rc == 0
  retries: 60
  delay: 2
  delegate_to: "{{ groups.pgcm_primary | first }}"
  run_once: true
  changed_when: false
  no_log: true

- name: Give them to PgBouncer
  ansible.builtin.copy:
    content: "{{ pgcm_users.stdout }}\n"
    dest: /etc/pgbouncer/userlist.txt
    owner: postgres
    group: postgres
    mode: "0640"
    backup: true
  register: pgcm_userlist
  no_log: true

- name: Ask PgBouncer for its version
  ansible.builtin.command: /usr/sbin/pgbouncer --version
  register: pgcm_pgbouncer_version
  changed_when: false
  check_mode: false

- name: See whether there is a template
  ansible.builtin.stat:
    path: /etc/pgbouncer/pgbouncer.ini.template
  register: pgcm_template

- name: Let PgBouncer start without databases
  ansible.builtin.copy:
    content: "{{ lookup('ansible.builtin.template', 'pgbouncer.ini.template') | regex_replace('.*{{.*\n', '') }}"
    dest: /etc/pgbouncer/pgbouncer.ini
    owner: postgres
    group: postgres
    mode: "0640"
    backup: true
  register: pgcm_pgbouncer
  when: not pgcm_template.stat.exists

- name: Start PgBouncer
  ansible.builtin.systemd_service:
    name: pgbouncer
    # It reads new secrets only when it is reloaded.
    state: "{{ 'restarted' if pgcm_pgbouncer is changed else 'reloaded' if pgcm_userlist is changed else 'started' }}"
    enabled: true

- name: Write the template
  ansible.builtin.template:
    src: pgbouncer.ini.template
    dest: /etc/pgbouncer/pgbouncer.ini.template
    owner: postgres
    group: postgres
    mode: "0640"

- name: Let pgcm create files there
  ansible.builtin.file:
    path: /etc/pgbouncer
    state: directory
    owner: postgres
    group: postgres
    mode: "0755"
