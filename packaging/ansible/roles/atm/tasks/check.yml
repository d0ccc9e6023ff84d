# `config apply` checks the file by itself first, and then the cluster resolves its host names. An
# ATM that does not run yet gives another exit code.
- name: Look for errors in the configuration
  ansible.builtin.command:
    cmd: >-
      atmctl config {{ 'apply --dry-run' if _atm_members else 'check' }} -
      {{ '--force' if _atm_members and atm_force | bool else '' }}
    stdin: "{{ _atm_source }}"
    stdin_add_newline: false
  delegate_to: "{{ _atm_checker }}"
  register: _atm_check
  failed_when: _atm_check.rc == 1
  changed_when: false
  check_mode: false
  run_once: true
