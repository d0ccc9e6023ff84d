# atmctl checks the file by itself first. A cluster that responds also resolves its host names.
- name: Look for errors in the configuration
  ansible.builtin.command:
    cmd: atmctl --output json config apply - --dry-run
    stdin: "{{ _atm_source }}"
    stdin_add_newline: false
  delegate_to: "{{ _atm_checker }}"
  register: _atm_check
  failed_when: >-
    _atm_check.stdout != '' and (_atm_check.stdout | from_json).problems | default([])
    | selectattr('severity', 'eq', 'error') | list != []
  changed_when: false
  check_mode: false
  run_once: true
