---
- name: See whether a setting waits for a restart
  ansible.builtin.command: runuser -u postgres -- psql -XAtc 'SELECT count(*) FROM pg_settings WHERE pending_restart'
  register: pgcm_pending
  changed_when: false

- name: Restart Postgres, one node after the other
  ansible.builtin.command: pgcm restart --pending
  changed_when: true
  when: groups.postgres | map('extract', hostvars, ['pgcm_pending', 'stdout']) | map('int') | sum > 0
  run_once: true
