- name: Find out whether the package changes
  ansible.builtin.import_tasks: package.yml
  vars:
    _atm_dry_run: true

- name: Find out whether the settings change
  ansible.builtin.import_tasks: settings.yml
  vars:
    _atm_dry_run: true

- name: Restart one host at a time
  when: not ansible_check_mode and (_atm_install is changed or _atm_toml is changed)
  block:
    - name: Ask whether this host is active
      ansible.builtin.command: atmctl --output json status
      register: _atm_status
      changed_when: false
      when: _atm_role == 'atm'

    - name: Note whether it is
      ansible.builtin.set_fact:
        _atm_is_active: >-
          {{ _atm_role == 'atm' and (_atm_status.stdout | from_json).active
             == (_atm_status.stdout | from_json).answered_by }}

    # Ansible runs the includes of a loop one after the other, each on the hosts that it applies to.
    - name: Restart all but the active ATM
      ansible.builtin.include_tasks: restart.yml
      loop: "{{ ansible_play_batch }}"
      loop_control:
        loop_var: _atm_turn
      when: _atm_turn == inventory_hostname and not _atm_is_active

    - name: Restart the active ATM last, so that there is only one switchover
      ansible.builtin.include_tasks: restart.yml
      when: _atm_is_active
