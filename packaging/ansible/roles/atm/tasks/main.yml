# The order keeps a running cluster safe: nothing changes before the configuration has been checked,
# and a running atmd is restarted only at the end, on one host at a time.

- name: Inspect the host
  ansible.builtin.shell: |
    ! command -v atmctl >/dev/null || echo installed
    ! {{ _atm_signs }} || echo set-up
    ! systemctl --quiet is-active atmd || echo running
  register: _atm_host
  changed_when: false
  check_mode: false

- name: Check the inventory
  ansible.builtin.assert:
    that:
      - _atm_role != ''
      - atm_package != '' or 'installed' in _atm_host.stdout_lines
    fail_msg: Each host must be in the group atms, witnesses or servers, and needs atm_package.
    quiet: true
  any_errors_fatal: true

- name: Render the configuration, once for all hosts
  ansible.builtin.set_fact:
    _atm_source: "{{ lookup('ansible.builtin.template', atm_config, convert_data=false) }}"
    _atm_installed: >-
      {{ ansible_play_batch | zip(ansible_play_batch | map('extract', hostvars, '_atm_host'))
         | selectattr('1.stdout_lines', 'contains', 'installed') | map('first')
         | select('in', atm_atms + atm_witnesses) | list }}
  run_once: true

# This includes the ATMs that --limit leaves out, so that a second cluster is never started.
# With run_once, an ATM that is down would end the play in spite of ignore_unreachable.
- name: Look for the cluster on all ATMs
  ansible.builtin.shell: "! {{ _atm_signs }} || echo set-up"
  delegate_to: "{{ item }}"
  loop: "{{ atm_atms | reject('in', atm_witnesses) | list }}"
  register: _atm_search
  ignore_unreachable: true
  changed_when: false
  check_mode: false
  when: inventory_hostname == ansible_play_batch[0]

- name: Note the ATMs that are set up
  ansible.builtin.set_fact:
    _atm_members: >-
      {{ _atm_search.results | selectattr('stdout', 'defined')
         | selectattr('stdout', 'eq', 'set-up') | map(attribute='item') | list }}
  run_once: true

# The configuration may hold secrets, so no task sends it to a server.
- name: Check the configuration
  ansible.builtin.include_tasks: check.yml
  vars:
    _atm_checker: "{{ (_atm_members + _atm_installed) | first }}"
  when: _atm_members + _atm_installed != []

- name: Prepare the hosts on which atmd does not run
  when: "'running' not in _atm_host.stdout_lines"
  any_errors_fatal: true
  block:
    - name: Install the package
      ansible.builtin.import_tasks: package.yml

    - name: Check the configuration with the first package
      ansible.builtin.include_tasks: check.yml
      vars:
        _atm_checker: "{{ inventory_hostname }}"
      when:
        - _atm_members + _atm_installed == [] and not ansible_check_mode
        - _atm_role != 'server'

    - name: Write the settings
      ansible.builtin.import_tasks: settings.yml

- name: Start and enable atmd where it is set up
  ansible.builtin.systemd:
    name: atmd
    state: started
    enabled: true
  when: "'set-up' in _atm_host.stdout_lines"
  # In check mode, a package that was removed has not been installed again.
  ignore_errors: "{{ ansible_check_mode and 'installed' not in _atm_host.stdout_lines }}"

- name: Start a new cluster
  ansible.builtin.include_tasks: init.yml
  when: _atm_members == []

- name: Configure the cluster
  ansible.builtin.include_tasks: apply.yml
  when: _atm_members != []

- name: Join the new hosts
  ansible.builtin.include_tasks: join.yml
  when: "'set-up' not in _atm_host.stdout_lines and inventory_hostname not in _atm_members"

# The replicated version applies. The copy makes `systemctl reload atmd` and --diff work.
- name: Write clusterserver.conf
  ansible.builtin.copy:
    content: "{{ _atm_source }}"
    dest: /etc/clusterserver/clusterserver.conf
    mode: "0640"
  when: _atm_role != 'server'

- name: Wait for the ATMs that have joined
  ansible.builtin.command: atmctl wait whole --for {{ atm_wait }}
  changed_when: false
  when:
    - _atm_role != 'server' and 'set-up' not in _atm_host.stdout_lines
    - (atm_atms + atm_witnesses) is subset(ansible_play_batch + _atm_members)

- name: Update the hosts on which atmd runs
  ansible.builtin.include_tasks: update.yml
  when: "'running' in _atm_host.stdout_lines"
