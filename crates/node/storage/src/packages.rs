//! Reads the stored code of applications. Decoding and verifying it is left to the caller.

use quorate_identity::SecureHash;

use crate::Store;
use crate::error::Error;
use crate::options::Engine;
use crate::sql::values;

impl Store {
    /// Returns an application table that the database user cannot read or fill, if there is one.
    pub async fn inaccessible_table(&self) -> Result<Option<&'static str>, Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(None);
        }
        let sql = "SELECT privilege FROM unnest(ARRAY['SELECT', 'INSERT', 'DELETE']) privilege
                   WHERE NOT has_table_privilege(quote_ident($1), privilege)";
        for mapped in &self.written_schemas().mapped {
            let lacking = self.fetch_rows("checking privileges", sql, values![mapped.table.name]);
            if !lacking.await?.is_empty() {
                return Ok(Some(mapped.table.name));
            }
        }
        Ok(None)
    }

    /// Returns the installed package with this hash.
    pub async fn app_package(&self, hash: &SecureHash) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT package FROM app_packages WHERE hash = $1";
        let rows = self.fetch_rows("reading a package", sql, values![hash.as_bytes()]);
        rows.await?.first().map(|row| row.bytes(0)).transpose()
    }

    /// Returns the package that was fetched from a peer for the contract module with hash `code`.
    pub async fn contract_module(&self, code: &SecureHash) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT package FROM contract_modules WHERE code = $1";
        let rows = self.fetch_rows("reading a contract module", sql, values![code.as_bytes()]);
        rows.await?.first().map(|row| row.bytes(0)).transpose()
    }
}
