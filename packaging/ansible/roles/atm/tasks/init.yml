- name: Start the cluster on its first ATM
  run_once: true
  vars:
    _atm_first: "{{ _atm_search.results | map(attribute='item') | first }}"
  block:
    - name: Make sure that there is no cluster yet
      ansible.builtin.assert:
        that:
          - _atm_search.results | selectattr('stdout', 'undefined') | list == []
          - >-
            ansible_play_batch | map('extract', hostvars, '_atm_host')
            | selectattr('stdout_lines', 'contains', 'set-up') | list == []
          - _atm_search.results != [] and _atm_first in ansible_play_batch
        fail_msg: >-
          No ATM that can be reached is set up. A new cluster is started only if all ATMs can be
          reached, the first is part of this run, and no witness or server belongs to a cluster.
        quiet: true

    - name: Run atmctl init
      ansible.builtin.command:
        cmd: atmctl --output json init --config -
        stdin: "{{ _atm_source }}"
        stdin_add_newline: false
      delegate_to: "{{ _atm_first }}"
      register: _atm_init
      failed_when: false
      no_log: true

    # Only stdout has tokens.
    - name: Report why atmctl init has failed
      ansible.builtin.fail:
        msg: "{{ _atm_init.stderr | default(_atm_init.msg) }}"
      when: not ansible_check_mode and _atm_init.rc != 0

    - name: Revoke the tokens that atmctl init has printed
      ansible.builtin.command: atmctl token revoke {{ item }}
      delegate_to: "{{ _atm_first }}"
      loop: >-
        {{ [] if ansible_check_mode else
           (_atm_init.stdout | from_json).tokens | map(attribute='id') | list }}

    - name: Note the first ATM
      ansible.builtin.set_fact:
        _atm_members: "{{ [] if ansible_check_mode else [_atm_first] }}"
