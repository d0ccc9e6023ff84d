# With _atm_dry_run, this only finds out whether the package would be installed.

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ atm_package }}"
    dest: "{{ _atm_package_copy }}"
    mode: "0644"
  register: _atm_copy
  diff: false
  when: atm_package != ''

- name: Install or upgrade the package
  ansible.builtin.package:
    deb: "{{ _atm_package_copy if _atm_is_deb else omit }}"
    install_recommends: "{{ true if _atm_is_deb else omit }}"
    name: "{{ omit if _atm_is_deb else _atm_package_copy }}"
    disable_gpg_check: "{{ omit if _atm_is_deb else true }}"
    state: present
  register: _atm_install
  check_mode: "{{ ansible_check_mode or _atm_dry_run | default(false) }}"
  when: atm_package != '' and not (ansible_check_mode and _atm_copy is changed)
