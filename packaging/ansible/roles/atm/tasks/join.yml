- name: Report the hosts that would join
  ansible.builtin.debug:
    msg: This host would be set up as {{ _atm_role }}.
  changed_when: true
  when: ansible_check_mode

# Tasks that see a token have no_log, which also hides their errors. So other tasks report those.
- name: Join with a token that is valid only for this
  when: not ansible_check_mode
  vars:
    _atm_token: "{{ _atm_created.stdout | from_json }}"
  block:
    - name: Create a token
      ansible.builtin.command: >-
        atmctl --output json token create --role {{ _atm_role }} --ttl 1h --comment Ansible
      delegate_to: "{{ _atm_contact }}"
      register: _atm_created
      failed_when: false
      no_log: true

    - name: Report why there is no token
      ansible.builtin.fail:
        msg: "{{ _atm_created.stderr }}"
      when: _atm_created.rc != 0

    - name: Run atmctl join
      ansible.builtin.command:
        cmd: "{{ _atm_token.command.split(' --token ') | first }} --token-file - --output json"
        stdin: "{{ _atm_token.token }}"
      register: _atm_join
      changed_when: _atm_join.rc == 0
      failed_when: false
      no_log: true

    - name: Revoke the token
      ansible.builtin.command: atmctl token revoke {{ _atm_token.id }}
      delegate_to: "{{ _atm_contact }}"

    - name: Report why atmctl join has failed
      ansible.builtin.fail:
        msg: "{{ _atm_join.stderr }}"
      when: _atm_join.rc != 0

    - name: Make sure that the configuration lists this host
      ansible.builtin.assert:
        that: (_atm_join.stdout | from_json).added_version is none
        fail_msg: >-
          {{ atm_config }} does not list this host, so it has added itself. Give it an AddAtm or
          Server line, or the next run removes it from the cluster.
        quiet: true
