---
- name: Join with a token
  when:
    - inventory_hostname != pgcm_signer and inventory_hostname not in pgcm_joined
    - (pgcm_role_of_token == 'node') == (inventory_hostname in groups.postgres)
  throttle: 1
  block:
    - name: Create the token
      ansible.builtin.command: pgcm token {{ pgcm_role_of_token }}
      register: pgcm_token
      delegate_to: "{{ pgcm_signer }}"
      changed_when: true
      no_log: true

    - name: Run pgcm join
      ansible.builtin.command:
        cmd: pgcm join --yes
        stdin: "{{ pgcm_token.stdout }}"
      changed_when: true
