- name: Apply the configuration through one ATM
  run_once: true
  block:
    - name: Ask each ATM whether the cluster runs
      ansible.builtin.command: atmctl wait active --for 15s
      delegate_to: "{{ item }}"
      loop: "{{ _atm_members }}"
      register: _atm_asked
      failed_when: false
      changed_when: false
      check_mode: false

    - name: Make sure that it does
      ansible.builtin.assert:
        that: _atm_asked.results | selectattr('rc', 'eq', 0) | list != []
        fail_msg: "No ATM is active: see `atmctl status` on {{ _atm_members | join(', ') }}."
        quiet: true

    - name: Choose the ATM to contact
      ansible.builtin.set_fact:
        _atm_contact: "{{ (_atm_asked.results | selectattr('rc', 'eq', 0) | first).item }}"

    - name: Run atmctl config apply
      ansible.builtin.command:
        cmd: >-
          atmctl --output json config apply - --comment Ansible
          {{ '--force' if atm_force | bool else '' }}
          {{ '--dry-run' if ansible_check_mode else '' }}
        stdin: "{{ _atm_source }}"
        stdin_add_newline: false
      delegate_to: "{{ _atm_contact }}"
      register: _atm_apply
      changed_when: _atm_apply.rc == 0 and not (_atm_apply.stdout | from_json).unchanged
      check_mode: false
