-- The code of loaded applications. Older releases ignore both tables, and can run until the first
-- package is installed.

-- The packages that the operator has installed. The setting `apps` lists them.
CREATE TABLE app_packages (
    hash {bytes} NOT NULL PRIMARY KEY,
    package {bytes} NOT NULL
);

-- Trusted contract modules that were fetched from peers, each as a package without its flow module.
CREATE TABLE contract_modules (
    code {bytes} NOT NULL PRIMARY KEY,
    package {bytes} NOT NULL
);
