---
# PgBouncer reads pgbouncer.ini. pgcm writes that file from the template, for the present primary.

- name: Wait for the primary, which may have moved while the standbys were copied
  ansible.builtin.command: crm_resource --resource Postgresql --locate
  register: pgcm_located
  until: "'Promoted' in pgcm_located.stdout"
  retries: 60
  delay: 2
  run_once: true
  changed_when: false

- name: Read the secrets of the users from Postgres
  ansible.builtin.command:
    cmd: runuser -u postgres -- psql -XAt
    stdin: |
      SELECT format('"%s" "%s"', rolname, rolpassword) FROM pg_authid
          WHERE rolname IN ('{{ pgcm_databases | map(attribute='user') | join("', '") }}') ORDER BY rolname;
  register: pgcm_users
  delegate_to: "{{ pgcm_promoted }}"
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

- name: Point PgBouncer at the present primary
  ansible.builtin.copy:
    content: "{{ lookup('ansible.builtin.template', 'pgbouncer.ini.template')
      | replace('{{.Host}}', pgcm_promoted) | regex_replace('(?m)^(;|.*{{).*\n', '') }}"
    dest: /etc/pgbouncer/pgbouncer.ini
    owner: postgres
    group: postgres
    mode: "0640"
    backup: true
  register: pgcm_pgbouncer
  when: "'pgbouncer.ini.template' not in pgcm_files.stdout"

- name: Start PgBouncer
  ansible.builtin.systemd_service:
    name: pgbouncer
    # It reads new secrets only when it is reloaded.
    state: "{{ 'restarted' if pgcm_pgbouncer is changed else 'reloaded' if pgcm_userlist is changed else 'started' }}"
    enabled: true
