---
# Adds pgcm to the machines whose turn it is. Tokens are secret, and pgcm init prints some, so only errors are shown.

- name: Add pgcm
  when:
    - inventory_hostname not in pgcm_joined
    - pgcm_turn == ('signer' if inventory_hostname == pgcm_signer else 'node' if inventory_hostname in groups.postgres else 'app')
  throttle: 1
  block:
    - name: Create a token
      ansible.builtin.command: pgcm token {{ pgcm_turn }}
      register: pgcm_token
      delegate_to: "{{ pgcm_signer }}"
      changed_when: true
      failed_when: false
      no_log: true
      when: pgcm_turn != 'signer'

    - name: Run pgcm init or pgcm join
      ansible.builtin.command:
        cmd: pgcm {{ 'init' if pgcm_turn == 'signer' else 'join' }} --yes
        stdin: "{{ pgcm_token.stdout | default('') }}"
      register: pgcm_added
      changed_when: true
      failed_when: false
      no_log: true

    - name: Check that it has worked
      ansible.builtin.assert:
        quiet: true
        that: pgcm_added.rc == 0
        fail_msg: "{{ pgcm_token.stderr | default('') }} {{ pgcm_added.stderr }}"
