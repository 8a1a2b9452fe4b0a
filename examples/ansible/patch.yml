- name: Patch one server after the other
  hosts: flip
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Patch this server
      ansible.builtin.import_role:
        name: flip
        tasks_from: patch
